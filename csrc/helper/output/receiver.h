/* The connection to a syslog daemon or to the journal; see receiver.c. */
#ifndef LOWSUPER_RECEIVER_H
#define LOWSUPER_RECEIVER_H

#include <poll.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

#include "common/pathpolicy.h"

struct receiver {
	const char *address;		/* the path of a socket, or a host */
	const char *port;		/* the host's UDP port, or "" */
	const char *exposed;		/* as in lowsuper_path */
	int fd;				/* -1 while disconnected */
	int is_stream;
	int lookup_fd;			/* delivers the host's address, or -1 */
	pid_t lookup_pid;
	int64_t lookup_at;		/* boot_ns() before which no further lookup starts */
	struct lowsuper_refusal refusal; /* why the path was last refused, if it was */
};

/*
 * Send one record, connecting first if necessary. A newline must follow it in memory, and is sent
 * if `has_newline` is set or the socket is a stream. Returns 0 or an errno value.
 */
int receiver_send(struct receiver *receiver, const char *record, size_t size, int has_newline);

/* Return the event to wait for after EAGAIN. */
struct pollfd receiver_event(const struct receiver *receiver);

#endif
