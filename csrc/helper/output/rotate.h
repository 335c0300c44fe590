/* The backups of a rotated log. */
#ifndef LOWSUPER_ROTATE_H
#define LOWSUPER_ROTATE_H

#include "protocol/logger_messages.h"

/* What the name of a log refers to, compared with the file that a stream has open. */
enum log_name { NAME_SAME, NAME_MISSING, NAME_REPLACED };

enum log_name compare_name(int dir_fd, const char *name, int fd);

/* Returns 0 if another logger is rotating the file. Closing `fd` also releases the lock. */
int lock_rotation(int fd);
void unlock_rotation(int fd);

/* Record in the successor `fd` how much was logged before it; see log/backups.py. */
void record_start(int fd, uint64_t start);

/* Return how much was logged up to the end of this file. */
uint64_t find_end(int fd);

/* Make the log its newest backup. `seconds` is the Unix time. Returns 0 or an errno value. */
int rename_to_backup(int dir_fd, const struct lowsuper_log_msg *config, int64_t seconds);

#endif
