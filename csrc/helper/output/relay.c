/*
 * The relay copies one output pipe of a daemon to its log. With `ready = log:`, the master gets a
 * copy until the daemon is ready. The relay exits at end of file, even if the master is gone.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/logfile.h"
#include "helper/helper.h"
#include "helper/output/text.h"
#include "protocol/constants.h"
#include "protocol/relay_messages.h"

#define BLOCK 65536		/* a whole pipe, so that no write of the daemon is split */
#define ORPHAN_TIMEOUT_MS 30000	/* for a stalled log, after the master has exited */

struct relay {
	int source, destination, channel;	/* `destination` is -errno if its open failed */
	int is_capturing;
	int64_t lost;		/* bytes that were dropped and not reported yet */
};

/* Send a number without blocking. Returns whether it was sent. */
static int report(const struct relay *relay, enum lowsuper_relay_message type, int64_t number)
{
	char packet[32] = { (char)type };

	join_text(packet + 1, "", "", number);
	return send(relay->channel, packet, 1 + strlen(packet + 1), MSG_NOSIGNAL) > 0;
}

static void report_loss(struct relay *relay)
{
	if (relay->lost && report(relay, LOWSUPER_RELAY_LOST, relay->lost))
		relay->lost = 0;
}

static void wait_for_log(const struct relay *relay)
{
	struct pollfd fds[] = { { relay->destination, POLLOUT, 0 }, { relay->channel, 0, 0 } };

	poll(fds, 2, -1);
	if (fds[1].revents && !poll(fds, 1, ORPHAN_TIMEOUT_MS))
		_exit(1);
}

/* Overlapping runs share the log's pipe, and only a write of up to PIPE_BUF bytes is atomic. */
static size_t atomic_size(const char *bytes, size_t size)
{
	const char *newline = size > PIPE_BUF ? memrchr(bytes, '\n', PIPE_BUF) : NULL;

	if (size > PIPE_BUF && !newline)
		newline = memchr(bytes, '\n', size);
	return newline ? (size_t)(newline - bytes) + 1 : size;
}

static void write_log(struct relay *relay, const char *bytes, size_t size)
{
	while (size) {
		const ssize_t written = write(relay->destination, bytes, atomic_size(bytes, size));

		if (written >= 0) {
			bytes += written;
			size -= (size_t)written;
		} else if (errno == EAGAIN || errno == EINTR) {
			wait_for_log(relay);
		} else {
			if (!relay->lost)
				report(relay, LOWSUPER_RELAY_FAILED,
				       relay->destination < 0 ? -relay->destination : errno);
			relay->lost += (int64_t)size;
			return;
		}
	}
	report_loss(relay);
}

/* This waits for the master, because any line can be the one that reports readiness. */
static void send_copy(struct relay *relay, const char *bytes, size_t size)
{
	char packet[LOWSUPER_RELAY_PACKET_MAX];

	packet[0] = LOWSUPER_RELAY_OUTPUT;
	while (size && relay->is_capturing) {
		struct pollfd channel = { relay->channel, POLLOUT | POLLRDHUP, 0 };
		const size_t part = size < sizeof packet ? size : sizeof packet - 1;

		memcpy(packet + 1, bytes, part);
		poll(&channel, 1, -1);
		if (channel.revents & ~POLLOUT) {
			relay->is_capturing = 0;
		} else if (send(relay->channel, packet, part + 1, MSG_NOSIGNAL) > 0) {
			bytes += part;
			size -= part;
		}
	}
}

void relay_run(struct task *task)
{
	const int opens_log = task->plan->flags & LOWSUPER_HAS_LOG;
	struct relay relay = { task->fds[0].fd, opens_log ? -1 : task->fds[1].fd,
			       task->head.channel_fd, 1, 0 };
	int fds[] = { relay.source, relay.channel, relay.destination };
	struct pollfd source = { relay.source, POLLIN, 0 };
	char block[BLOCK];
	ssize_t size;
	int32_t reason;

	prctl(PR_SET_NAME, "lowsuper-relay", 0, 0, 0);
	setsid();
	if (chdir("/"))
		errno = 0; /* the chdir only avoids keeping a file system busy */
	close_fds_except(fds, opens_log ? 2 : 3);
	if (opens_log) /* here, so that a hung mount cannot block the master */
		relay.destination =
			lowsuper_log_open(task->log, task->plan->uid, LOWSUPER_LOG_APPEND, &reason);
	drop_capabilities(0);
	while ((size = read(relay.source, block, sizeof block))) {
		if (size > 0) {
			write_log(&relay, block, (size_t)size);
			send_copy(&relay, block, (size_t)size);
		} else if (errno == EAGAIN || errno == EINTR) {
			poll(&source, 1, -1);
		} else {
			break; /* a pseudoterminal reports end of file as EIO */
		}
	}
	report_loss(&relay);
	report(&relay, LOWSUPER_RELAY_DONE, 0);
	_exit(0);
}
