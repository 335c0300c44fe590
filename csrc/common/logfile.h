/* Open log files safely. Each function returns a descriptor, or -errno. */
#ifndef LOWSUPER_LOGFILE_H
#define LOWSUPER_LOGFILE_H

#include <stdint.h>

/* cffi:begin */

/* Why a log file was refused, where the errno alone does not tell. */
enum lowsuper_log_reason {
	LOWSUPER_LOG_PLAIN,		/* the errno tells */
	LOWSUPER_LOG_LINK,		/* a link in a place where others can write */
	LOWSUPER_LOG_KIND,		/* not a plain file, nor what may be there in its place */
	LOWSUPER_LOG_OWNER,		/* neither ours nor the daemon's */
	LOWSUPER_LOG_NAMES,		/* has another hard link, or was replaced */
	LOWSUPER_LOG_READER		/* a socket, or a FIFO that nobody reads */
};

/* Who decides about the names in the directory of a log file. */
enum lowsuper_log_place {
	LOWSUPER_LOG_OURS,		/* root and we */
	LOWSUPER_LOG_SHARED,		/* others, too */
	LOWSUPER_LOG_STICKY		/* others add theirs, and leave root's and ours alone */
};

/* How a log file is opened. */
enum lowsuper_log_access {
	LOWSUPER_LOG_APPEND,
	LOWSUPER_LOG_READ,		/* it is not made */
	LOWSUPER_LOG_BOTH		/* at any place; a plain file only */
};

/*
 * `name` has room for LOWSUPER_NAME_SIZE characters; `uid` is the daemon's. The
 * descriptors are the caller's: of the directory that a path really leads to (O_PATH), and of a log
 * file; `access` is enum lowsuper_log_access, `shared` enum lowsuper_log_place.
 */
int lowsuper_log_directory(const char *path, char *name, int32_t *shared, int32_t *reason);
int lowsuper_log_file(int dir_fd, const char *name, int shared, uint32_t uid, int access,
		      int32_t *reason);
int lowsuper_log_open(const char *path, uint32_t uid, int access, int32_t *reason);

/* cffi:end */

#endif
