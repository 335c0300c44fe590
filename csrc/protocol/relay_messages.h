/*
 * Messages from a relay to the master. Each is one packet: a type byte, followed by its payload.
 * The master shuts down its side for writing when it needs no more output. A relay that opens its
 * own log sends no output, and the master sends it only REOPEN.
 *
 * The plan's programs are empty, or else the options in decimal, the syslog tag, the receiver's
 * path or host ("" for none) and its UDP port ("" for a path).
 */
#ifndef LOWSUPER_RELAY_MESSAGES_H
#define LOWSUPER_RELAY_MESSAGES_H

/* cffi:begin */

#define LOWSUPER_RELAY_PACKET_MAX 16384
#define LOWSUPER_RELAY_PIPE_SIZE 1048576	/* the default of pipe-max-size; see pipe(7) */

enum lowsuper_relay_message {
	LOWSUPER_RELAY_OUTPUT,		/* a copy of the daemon's output */
	LOWSUPER_RELAY_FAILED,		/* output is being dropped; the errno in decimal */
	LOWSUPER_RELAY_LOST,		/* earlier releases: dropped bytes in decimal */
	LOWSUPER_RELAY_DONE,		/* the last writer has closed the pipe */
	LOWSUPER_RELAY_LOST_LINES,	/* the number of dropped lines in decimal */
	LOWSUPER_RELAY_UNSENT,		/* like FAILED, for syslog or the journal */
	LOWSUPER_RELAY_REFUSED,		/* like UNSENT; a lowsuper_refusal of the socket's path */
	LOWSUPER_RELAY_REOPEN		/* the log has moved; start another relay */
};

enum lowsuper_relay_option {
	LOWSUPER_RELAY_STAMPS = 1,
	LOWSUPER_RELAY_JOURNAL = 2,	/* the receiver expects the journal's native protocol */
	LOWSUPER_RELAY_STDERR = 4,	/* send with the priority of standard error */
	LOWSUPER_RELAY_SURVIVES = 8	/* the daemon outlives the master */
};

/* cffi:end */

#endif
