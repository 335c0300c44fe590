/* Messages between the master and a keeper (nsinit or shim). */
#ifndef LOWSUPER_KEEPER_MESSAGES_H
#define LOWSUPER_KEEPER_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * From a role to the master: STARTED (a pidfd comes with it), EXITED (value: the raw wait status
 * of the daemon's first process, left: others are in its domain still, asked: the SIGNAL that its
 * group got last, or 0).
 * From the master to a role: SIGNAL and SIGNAL_ALL (value: the signal), KILL, SURVIVE: the role,
 * and what it keeps, does not die with the master any more, and FENCE: at `until_ns` all is killed,
 * whatever has become of the master. A fence that came with the spawn holds before the program
 * runs: past its time nothing is executed any more.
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
