/* Sizes and version numbers shared by C and Python. */
#ifndef LOWSUPER_CONSTANTS_H
#define LOWSUPER_CONSTANTS_H

#include <stdint.h>

/* cffi:begin */

enum lowsuper_limits {
	LOWSUPER_PLAN_MAGIC = 0x6c737031,
	LOWSUPER_FDS_MAX = 1024,	/* maximum number of descriptors in a plan */
	LOWSUPER_FD_LOG = -2,		/* placeholder for the log file's descriptor in a plan */
	LOWSUPER_OPEN_AS_LOG = -1,	/* replaces open(2) flags: open a path as a log file */
	LOWSUPER_NAME_SIZE = 260,	/* buffer size for a file name */
	LOWSUPER_LOG_MODE = 416,	/* 0640, the mode of new log files */
	LOWSUPER_LOG_NAME_SIZE = 80,	/* buffer size for a stream name */
	LOWSUPER_LOG_BACKUPS_MAX = 999,
	LOWSUPER_RING_HEAD = 4096,
	LOWSUPER_GUARD_DOMAINS_MAX = 1024,
	/* first descriptor that children do not copy; see spawn.c */
	LOWSUPER_HIGH_FD = 256,
	/*
	 * Increment this after an incompatible change to the messages or the shared memory. After a
	 * re-exec, the master talks to helper processes that an earlier release started.
	 */
	LOWSUPER_PROTOCOL_VERSION = 1
};

/* cffi:end */

#endif
