/* Messages between the master and the guard. */
#ifndef LOWSUPER_GUARD_MESSAGES_H
#define LOWSUPER_GUARD_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * The guard's protocol. The guard answers with READY, FULL (id) and EXPIRED (id), and with GUARDED
 * (id) to an ADD that asks for it.
 */
enum lowsuper_guard_op {
	LOWSUPER_GUARD_READY = 1,
	LOWSUPER_GUARD_FULL,		/* no room for this id: its domain is not guarded */
	LOWSUPER_GUARD_EXPIRED,		/* the deadline passed, the domain was killed */
	LOWSUPER_GUARD_ADD,		/* with an fd of the domain's cgroup.kill */
	LOWSUPER_GUARD_RENEW,		/* new flags and deadline, the fd stays */
	LOWSUPER_GUARD_DROP,
	LOWSUPER_GUARD_QUIT,
	LOWSUPER_GUARD_GUARDED
};

enum lowsuper_guard_flag {
	LOWSUPER_GUARD_SURVIVES = 1,	/* not killed when the master dies, only at its deadline */
	LOWSUPER_GUARD_ASKS = 2,
	LOWSUPER_GUARD_NOTED = 4	/* LOWSUPER_GUARD_XATTR says the same as this message */
};

struct lowsuper_guard_msg {
	int32_t op;
	uint32_t id;
	uint32_t flags;
	int32_t pad;
	int64_t deadline_ns;		/* CLOCK_BOOTTIME; 0: none */
};

/* cffi:end */

/*
 * An attribute of cgroup.kill, with a deadline in decimal, 0: none. A guard whose master is dead
 * reads it, for a next master may have adopted the domain.
 */
#define LOWSUPER_GUARD_XATTR "trusted.lowsuper.until"

#endif
