/*
 * Messages from a relay to the master. Each is one packet: a type byte, followed by its payload.
 * The master sends nothing. It shuts down its side for writing when it needs no more output.
 */
#ifndef LOWSUPER_RELAY_MESSAGES_H
#define LOWSUPER_RELAY_MESSAGES_H

/* cffi:begin */

#define LOWSUPER_RELAY_PACKET_MAX 16384
#define LOWSUPER_RELAY_PIPE_SIZE 1048576	/* the default of pipe-max-size; see pipe(7) */

enum lowsuper_relay_message {
	LOWSUPER_RELAY_OUTPUT,		/* a copy of the daemon's output */
	LOWSUPER_RELAY_FAILED,		/* output is being dropped; the errno in decimal */
	LOWSUPER_RELAY_LOST,		/* the number of dropped bytes in decimal */
	LOWSUPER_RELAY_DONE		/* the last writer has closed the pipe */
};

/* cffi:end */

#endif
