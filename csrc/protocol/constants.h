/* Sizes and version numbers shared by C and Python. */
#ifndef LOWSUPER_CONSTANTS_H
#define LOWSUPER_CONSTANTS_H

#include <stdint.h>

/* cffi:begin */

enum lowsuper_limits {
	LOWSUPER_PLAN_MAGIC = 0x6c737031,
	LOWSUPER_FDS_MAX = 1024,	/* descriptors of one plan */
	LOWSUPER_FD_LOG = -2,		/* as a descriptor of a plan: its log file */
	LOWSUPER_NAME_SIZE = 260,	/* room for the name of a file */
	LOWSUPER_LOG_MODE = 416,	/* 0640 of a log file that is made */
	LOWSUPER_LOG_NAME_SIZE = 80,	/* room for the name of a stream */
	LOWSUPER_LOG_BACKUPS_MAX = 999,
	LOWSUPER_RING_HEAD = 4096,
	LOWSUPER_GUARD_DOMAINS_MAX = 1024,
	LOWSUPER_HIGH_FD = 256,		/* from here on: not for children, see spawn.c */
	/* Raised when a master could not talk any more to the roles that an earlier release has
	 * started: when their messages, or the memory that they share, have another form. */
	LOWSUPER_TONGUE = 1
};

/* cffi:end */

#endif
