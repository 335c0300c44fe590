/* The plan from which lowsuper-init starts daemons before the master, and its result. */
#ifndef LOWSUPER_BOOT_PLAN_H
#define LOWSUPER_BOOT_PLAN_H

#include <stdint.h>

/* cffi:begin */

/*
 * The record types of the file that `lowsuper boot --plan` writes, in file order. Each record is
 * 8-byte aligned and consists of a header and `size` bytes of data. See early.c.
 */
enum lowsuper_early_kind {
	LOWSUPER_EARLY_VERSION = 1,	/* expected lowsuper version */
	LOWSUPER_EARLY_ENVIRONMENT,	/* expected environment of PID 1, NUL-terminated entries */
	LOWSUPER_EARLY_FILE,		/* a path; value: the expected checksum of the file */
	/* type, source, target, data; value: the flags of mount(2) */
	LOWSUPER_EARLY_MOUNT,
	LOWSUPER_EARLY_HOSTNAME,
	LOWSUPER_EARLY_HELPER,		/* path of the helper program */
	LOWSUPER_EARLY_TREE,		/* path of the instance's cgroup */
	/* next daemon's cgroup name; value: create an output pipe */
	LOWSUPER_EARLY_LEAF,
	LOWSUPER_EARLY_DAEMON		/* a plan for lowsuper_spawn() */
};

struct lowsuper_early_record {
	uint32_t kind;
	uint32_t size;
	uint64_t value;
};

/* Header of the result passed to the master, which inherits the descriptors. */
struct lowsuper_early {
	int32_t parent_fd;		/* parent of the instance's cgroup */
	int32_t base_fd;		/* the instance's cgroup, locked */
};

/* One of these follows the header for each daemon that was started. */
struct lowsuper_early_daemon {
	int32_t place;			/* index of the daemon in the plan */
	int32_t pid;
	int32_t pidfd;
	int32_t error_fd;
	int32_t leaf_fd;
	int32_t output_fds[2];		/* both ends of the output pipe, or -1 */
};

/* cffi:end */

#endif
