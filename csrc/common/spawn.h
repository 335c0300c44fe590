/* Start the helper program in a new process. */
#ifndef LOWSUPER_SPAWN_H
#define LOWSUPER_SPAWN_H

#include <stdint.h>

/* cffi:begin */

/* What the static program does, chosen by its argv[0]. */
enum lowsuper_role {
	LOWSUPER_ROLE_CHILD,
	LOWSUPER_ROLE_NSINIT,
	LOWSUPER_ROLE_SHIM,
	LOWSUPER_ROLE_GUARD,
	LOWSUPER_ROLE_PROBE,		/* ends at once with 0 */
	LOWSUPER_ROLE_LOGGER,
	LOWSUPER_ROLE_TEE,
	LOWSUPER_ROLE_SPARE,		/* waits for a word, then as CHILD */
	LOWSUPER_ROLE_COUNT
};

/* How to clone. */
enum lowsuper_way {
	LOWSUPER_WAY_AUTO,		/* clone3, and clone where clone3 is refused */
	LOWSUPER_WAY_CLONE3,
	LOWSUPER_WAY_CLONE
};

/* One spawn: what goes in, and what comes out. */
struct lowsuper_spawn {
	int32_t helper_fd;		/* in: the static program, O_PATH */
	int32_t master_fd;		/* in: pidfd of the caller */
	int32_t leaf_fd;		/* in: cgroup directory, or -1 */
	int32_t self_write;		/* in: the helper enters the cgroup itself */
	int32_t new_pid_ns;		/* in */
	int32_t role;			/* in: enum lowsuper_role */
	int32_t way;			/* in and out: AUTO becomes what worked */
	int32_t pid;			/* out */
	int32_t pidfd;			/* out: the caller's */
	int32_t error_fd;		/* out: read end of the error pipe, the caller's */
	int32_t channel_fd;		/* out: the caller's, or -1 */
	const char *call;		/* out: the call that failed */
	int64_t fence_ns;		/* in: CLOCK_BOOTTIME; 0: none. See lowsuper_op, FENCE */
	uint64_t ignored;		/* in: of signal n, bit n - 1: the caller may ignore it */
};

/* Returns >= 0, or -errno. */
int lowsuper_spawn(struct lowsuper_spawn *spawn, const char *plan, int32_t size, const char *name);

/* cffi:end */

#endif
