/* Messages between the master and a keeper (nsinit or shim). */
#ifndef LOWSUPER_KEEPER_MESSAGES_H
#define LOWSUPER_KEEPER_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * From the keeper to the master: STARTED carries the daemon's pidfd. From a shim, `value` is the
 * PID, which the pidfd no longer tells once the process is reaped. In EXITED, `value` is the raw
 * wait status of the main process, `left` is true if other processes remain in the domain, and
 * `asked` is the last signal sent with SIGNAL, or 0.
 *
 * From the master to the keeper: SIGNAL sends the signal `value` to the daemon's process group, and
 * SIGNAL_ALL to the whole domain. KILL kills the domain. SURVIVE lets the keeper and its domain
 * outlive the master. FENCE kills the domain at `until_ns`, even if the master has died or hangs. A
 * fence deadline given at spawn time also prevents the exec once it has passed. FENCE may instead
 * carry a timerfd that several keepers share. Its expiry is then the only deadline.
 */
enum lowsuper_op {
	LOWSUPER_STARTED = 1,
	LOWSUPER_EXITED,
	LOWSUPER_SIGNAL,
	LOWSUPER_SIGNAL_ALL,
	LOWSUPER_KILL,
	LOWSUPER_SURVIVE,
	LOWSUPER_FENCE
};

struct lowsuper_message {
	int32_t op;
	int32_t value;
	int32_t left;
	int32_t asked;
	int64_t until_ns;		/* CLOCK_BOOTTIME; 0: none */
};

/* cffi:end */

#endif
