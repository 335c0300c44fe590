/* Messages between the master and lowsuper-init. */
#ifndef LOWSUPER_INIT_MESSAGES_H
#define LOWSUPER_INIT_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * lowsuper-init and the master that it starts: one packet of a SOCK_SEQPACKET socket, whose number
 * is in the master's environment as LOWSUPER_INIT_FD. See lowsuper-init(8).
 */
enum lowsuper_init_op {
	LOWSUPER_INIT_ALIVE = 1,	/* value: the PING's, or 0: the start is complete */
	LOWSUPER_INIT_CONFIGURE,	/* value: on_crash, or -1; extra: the shutdown's ms, or 0 */
	/* value: how often to feed it in ms, 0: never; extra: the time-out to ask for in s; its fd */
	LOWSUPER_INIT_WATCHDOG,
	LOWSUPER_INIT_BUTTON,		/* value: the kind that KEY_POWER asks for; its fd */
	LOWSUPER_INIT_DOWN,		/* value: the kind; the master has stopped everything */
	LOWSUPER_INIT_SHELL,		/* an emergency shell once the master has ended */
	LOWSUPER_INIT_PING = 16,	/* value: a number above 0 */
	LOWSUPER_INIT_REAPED,		/* value: the pid; extra: its raw wait status */
	LOWSUPER_INIT_SHUTDOWN,		/* value: the kind; extra: ms until init goes on alone */
	LOWSUPER_INIT_RESUME,		/* the first word to the master after an emergency shell */
	LOWSUPER_INIT_EARLY		/* value: the master's descriptor of a lowsuper_early */
};

enum lowsuper_init_kind {
	LOWSUPER_INIT_HALT = 1,
	LOWSUPER_INIT_POWEROFF,
	LOWSUPER_INIT_REBOOT,
	LOWSUPER_INIT_KEXEC
};

enum lowsuper_init_crash {
	LOWSUPER_INIT_CRASH_SHELL,
	LOWSUPER_INIT_CRASH_REBOOT,
	LOWSUPER_INIT_CRASH_HOLD
};

struct lowsuper_init_message {
	int32_t op;
	int32_t value;
	int64_t extra;
};

/* cffi:end */

#endif
