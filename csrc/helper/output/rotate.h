/* The backups of a rotated log. */
#ifndef LOWSUPER_ROTATE_H
#define LOWSUPER_ROTATE_H

#include "protocol/logger_messages.h"

/* Make the log its newest backup. `seconds` is the Unix time. Returns 0 or an errno value. */
int rename_to_backup(int dir_fd, const struct lowsuper_log_msg *config, int64_t seconds);

#endif
