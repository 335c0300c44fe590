/* The plan from which lowsuper-init starts daemons before the master, and its result. */
#ifndef LOWSUPER_BOOT_PLAN_H
#define LOWSUPER_BOOT_PLAN_H

#include <stdint.h>

/* cffi:begin */

/*
 * What lowsuper-init does at a boot before there is a master: the records of a file that
 * `lowsuper boot --plan` makes, in this order. Each is a head and `size` bytes, and begins at a
 * multiple of 8. See early.c.
 */
enum lowsuper_early_kind {
	LOWSUPER_EARLY_VERSION = 1,	/* of lowsuper */
	LOWSUPER_EARLY_ENVIRONMENT,	/* what the kernel gives process 1, each ended by a NUL byte */
	LOWSUPER_EARLY_FILE,		/* its path, and after a NUL byte all that is in it */
	LOWSUPER_EARLY_MOUNT,		/* type, source, target, data; value: the flags of mount(2) */
	LOWSUPER_EARLY_HOSTNAME,
	LOWSUPER_EARLY_HELPER,		/* path of the static program */
	LOWSUPER_EARLY_TREE,		/* path of the instance's cgroup */
	LOWSUPER_EARLY_LEAF,		/* name of the cgroup of the next daemon; value: it gets a pipe */
	LOWSUPER_EARLY_DAEMON		/* as lowsuper_spawn takes it */
};

struct lowsuper_early_record {
	uint32_t kind;
	uint32_t size;
	uint64_t value;
};

/* What has come of it: the descriptors are open in the master. */
struct lowsuper_early {
	int32_t parent_fd;		/* of the cgroup above the instance's */
	int32_t base_fd;		/* of the instance's, locked */
};

/* Follows for each daemon that was started. */
struct lowsuper_early_daemon {
	int32_t place;			/* among those of the plan */
	int32_t pid;
	int32_t pidfd;
	int32_t error_fd;
	int32_t leaf_fd;
	int32_t output_fds[2];		/* both ends of its pipe, or -1 */
};

/* cffi:end */

#endif
