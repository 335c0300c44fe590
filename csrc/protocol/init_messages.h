/* Messages between the master and lowsuper-init. */
#ifndef LOWSUPER_INIT_MESSAGES_H
#define LOWSUPER_INIT_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * Each message is one packet on the SOCK_SEQPACKET socket that LOWSUPER_INIT_FD names in the
 * master's environment. The master sends the messages before PING; init sends the others. See
 * lowsuper-init(8). A custom master, which is run with the argument boot, can close the socket,
 * and is then notified of a shutdown by SIGTERM.
 */
enum lowsuper_init_op {
	LOWSUPER_INIT_ALIVE = 1,	/* value: that of the PING, or 0 for "startup complete" */
	/* value: on_crash or -1; extra: shutdown timeout (ms) or 0 */
	LOWSUPER_INIT_CONFIGURE,
	/* Carries the device. value: feed interval in ms, 0 to stop; extra: timeout in seconds. */
	LOWSUPER_INIT_WATCHDOG,
	LOWSUPER_INIT_BUTTON,		/* carries the device; value: shutdown type for KEY_POWER */
	LOWSUPER_INIT_DOWN,		/* all daemons have stopped; value: shutdown type */
	LOWSUPER_INIT_SHELL,		/* start an emergency shell when the master exits */
	LOWSUPER_INIT_EXTEND,		/* extra: the timeout (ms) of a startup step that begins */
	LOWSUPER_INIT_PING = 16,	/* value: a positive sequence number */
	LOWSUPER_INIT_REAPED,		/* value: the pid; extra: its raw wait status */
	/* value: shutdown type; extra: the master's timeout in ms */
	LOWSUPER_INIT_SHUTDOWN,
	LOWSUPER_INIT_RESUME,		/* first message after an emergency shell */
	LOWSUPER_INIT_EARLY		/* value: inherited descriptor of a struct lowsuper_early */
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
