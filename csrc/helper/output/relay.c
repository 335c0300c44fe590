/*
 * The relay copies one output pipe of a daemon to its log. With `ready = log:`, the master gets a
 * copy until the daemon is ready. The relay exits at end of file, even if the master is gone.
 *
 * A write of more than PIPE_BUF bytes is atomic only if the pipe does not fill up, and the reader
 * cannot tell the writers apart afterwards. A relay for a log file therefore runs ahead of the
 * writers, and once it has seen a long line, empties the pipe faster than it writes the log.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <sched.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "common/logfile.h"
#include "helper/helper.h"
#include "helper/output/text.h"
#include "protocol/constants.h"
#include "protocol/relay_messages.h"

#define BLOCK 65536		/* written between two reads, unless a line is longer */
#define BACKLOG_MAX (64 << 20)
#define ORPHAN_TIMEOUT_MS 30000	/* for a stalled log, after the master has exited */

struct relay {
	int source, destination, channel;	/* `destination` is -errno if its open failed */
	int is_capturing;
	int64_t lost;		/* bytes that were dropped and not reported yet */
};

/* Output that has been read. Each read empties the pipe, so that no write of the daemon is split. */
struct backlog {
	char *bytes;
	size_t capacity, start, end;
	int has_long_lines;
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

/* Return the size of the next whole lines. */
static size_t next_lines(struct backlog *backlog)
{
	const char *bytes = backlog->bytes + backlog->start;
	const size_t size = backlog->end - backlog->start;
	const size_t lines = size > BLOCK ? after_last_line(bytes, BLOCK) : size;

	if (atomic_size(bytes, size) > PIPE_BUF)
		backlog->has_long_lines = 1;
	return lines ? lines : atomic_size(bytes, size);
}

static void write_next(struct relay *relay, struct backlog *backlog)
{
	const size_t size = next_lines(backlog);

	write_log(relay, backlog->bytes + backlog->start, size);
	send_copy(relay, backlog->bytes + backlog->start, size);
	backlog->start += size;
	if (backlog->start < backlog->end)
		return;
	if (backlog->end > BLOCK)
		madvise(backlog->bytes + BLOCK, backlog->end - BLOCK, MADV_DONTNEED);
	backlog->start = backlog->end = 0;
}

/* Enlarge the backlog and preempt the writers, as far as the limits and capabilities allow. */
static void prepare_to_run_ahead(struct backlog *backlog)
{
	const struct sched_param lowest = { .sched_priority = 1 };
	char *const bytes = mmap(NULL, BACKLOG_MAX, PROT_READ | PROT_WRITE,
				 MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);

	if (bytes == MAP_FAILED)
		return;
	madvise(bytes, BACKLOG_MAX, MADV_NOHUGEPAGE);
	*backlog = (struct backlog){ .bytes = bytes, .capacity = BACKLOG_MAX };
	syscall(SYS_sched_setscheduler, 0, SCHED_FIFO, &lowest); /* musl's wrapper is a stub */
}

static void copy_until_eof(struct relay *relay, struct backlog backlog)
{
	struct pollfd source = { relay->source, POLLIN, 0 };

	for (;;) {
		const size_t room = backlog.capacity - backlog.end;

		if (!backlog.end || (backlog.has_long_lines && room >= LOWSUPER_RELAY_PIPE_SIZE)) {
			const ssize_t size = read(relay->source, backlog.bytes + backlog.end, room);

			if (size > 0)
				backlog.end += (size_t)size;
			else if (!backlog.end && size && (errno == EAGAIN || errno == EINTR))
				poll(&source, 1, -1);
			else if (!backlog.end)
				return; /* a pseudoterminal reports end of file as EIO */
		}
		if (backlog.end)
			write_next(relay, &backlog);
	}
}

void relay_run(struct task *task)
{
	const int opens_log = task->plan->flags & LOWSUPER_HAS_LOG;
	struct relay relay = { task->fds[0].fd, opens_log ? -1 : task->fds[1].fd,
			       task->head.channel_fd, 1, 0 };
	int fds[] = { relay.source, relay.channel, relay.destination };
	char block[BLOCK];
	struct backlog backlog = { .bytes = block, .capacity = sizeof block };
	struct lowsuper_refusal refusal;

	prctl(PR_SET_NAME, "lowsuper-relay", 0, 0, 0);
	setsid();
	if (chdir("/"))
		errno = 0; /* the chdir only avoids keeping a file system busy */
	close_fds_except(fds, opens_log ? 2 : 3);
	if (opens_log) /* here, so that a hung mount cannot block the master */
		relay.destination =
			lowsuper_log_open(task->log, task->plan->uid, LOWSUPER_LOG_APPEND, &refusal);
	if (opens_log)
		prepare_to_run_ahead(&backlog);
	drop_capabilities(0);
	copy_until_eof(&relay, backlog);
	report_loss(&relay);
	report(&relay, LOWSUPER_RELAY_DONE, 0);
	_exit(0);
}
