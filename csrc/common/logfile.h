/* Open log files safely. A function with a result returns a descriptor, or -errno. */
#ifndef LOWSUPER_LOGFILE_H
#define LOWSUPER_LOGFILE_H

#include <stdint.h>

#include "common/pathpolicy.h"

/* cffi:begin */

/* How a log file is opened. */
enum lowsuper_log_access {
	LOWSUPER_LOG_APPEND,
	LOWSUPER_LOG_READ,		/* does not create the file */
	LOWSUPER_LOG_RDWR		/* read and append; regular files only */
};

/*
 * lowsuper_log_file() opens a file that lowsuper_path_resolve() has found with
 * LOWSUPER_PATH_STRICT. lowsuper_log_open() does both. lowsuper_log_check() opens nothing, and
 * returns 0 if the file would be accepted.
 *
 * `uid` is the daemon's user and `access` is an enum lowsuper_log_access. The caller owns the
 * returned descriptor.
 */
int lowsuper_log_file(int dir_fd, const char *name, int trust, uint32_t uid, int access,
		      struct lowsuper_refusal *refusal);
int lowsuper_log_open(const char *path, const char *exposed, uint32_t uid, int access,
		      struct lowsuper_refusal *refusal);
int lowsuper_log_check(const struct lowsuper_path *path, uint32_t uid, int access,
		       struct lowsuper_refusal *refusal);

/* Record that `uid`, or any user if it is UINT32_MAX, supplies contents. Errors are ignored. */
void lowsuper_log_add_writer(int fd, uint32_t uid);

/* Create the successor of a rotated log, with its owner, mode and ACL as far as permitted. */
void lowsuper_log_create_like(int dir_fd, const char *name, int old_fd);

/*
 * A log that has become a backup carries the time of its rotation, which tells other masters to
 * reopen it. A file without that mark gives 0: a program that moved it must request the reopen.
 */
void lowsuper_log_mark_rotated(int fd, int64_t time_ns);
int64_t lowsuper_log_rotated_at(int fd);

/* cffi:end */

#endif
