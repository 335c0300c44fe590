/* Open log files safely. Each function returns a descriptor, or -errno. */
#ifndef LOWSUPER_LOGFILE_H
#define LOWSUPER_LOGFILE_H

#include <stdint.h>

/* cffi:begin */

/* The reason for rejecting a log file, in addition to errno. */
enum lowsuper_log_reason {
	LOWSUPER_LOG_ERRNO,		/* errno is the only information */
	LOWSUPER_LOG_SYMLINK,		/* symlink in a directory that other users can modify */
	LOWSUPER_LOG_BAD_TYPE,		/* file type is not allowed */
	LOWSUPER_LOG_BAD_OWNER,		/* not owned by root, this user or the daemon's user */
	LOWSUPER_LOG_HARD_LINK,		/* has another hard link, or was replaced */
	LOWSUPER_LOG_NO_READER		/* a socket, or a FIFO without a reader */
};

/* The users who can modify the directory of a log file. */
enum lowsuper_log_trust {
	LOWSUPER_LOG_TRUSTED,		/* only root and the current user */
	LOWSUPER_LOG_SHARED,		/* other users too */
	LOWSUPER_LOG_STICKY		/* other users can add entries but not replace ours */
};

/* How a log file is opened. */
enum lowsuper_log_access {
	LOWSUPER_LOG_APPEND,
	LOWSUPER_LOG_READ,		/* does not create the file */
	LOWSUPER_LOG_RDWR		/* read and append; regular files only */
};

/*
 * lowsuper_log_directory() resolves `path`, returns an O_PATH descriptor of its directory and
 * stores the file name in `name` (LOWSUPER_NAME_SIZE bytes) and the trust level in `*shared`.
 * lowsuper_log_file() opens the file in that directory. lowsuper_log_open() does both.
 *
 * `uid` is the daemon's user and `access` is an enum lowsuper_log_access. The caller owns the
 * returned descriptor.
 */
int lowsuper_log_directory(const char *path, char *name, int32_t *shared, int32_t *reason);
int lowsuper_log_file(int dir_fd, const char *name, int shared, uint32_t uid, int access,
		      int32_t *reason);
int lowsuper_log_open(const char *path, uint32_t uid, int access, int32_t *reason);

/* cffi:end */

#endif
