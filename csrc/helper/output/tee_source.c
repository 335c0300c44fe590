/* The tee's sources: read each daemon's pipes into its ring, and pause when the ring is full. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

#include "helper/output/tee_lines.h"
#include "helper/output/tee_output.h"
#include "helper/output/tee_source.h"
#include "helper/output/text.h"

static void watch_stream(int slot, int stream)
{
	struct epoll_event event = { .events = EPOLLIN,
				     .data.u64 = 2 * (uint64_t)slot + (uint64_t)stream };

	self.sources[slot].paused &= ~(1 << stream);
	epoll_ctl(self.epoll_fd, EPOLL_CTL_ADD, self.sources[slot].fds[stream], &event);
}

static void pause_stream(struct source *source, int stream)
{
	source->paused |= 1 << stream;
	epoll_ctl(self.epoll_fd, EPOLL_CTL_DEL, source->fds[stream], NULL);
}

/* Slots share pages that are larger than 4 KiB, so MADV_REMOVE would fail or erase a neighbor. */
static void clear_slot(int slot)
{
	if (fallocate(self.memory_fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE,
		      (off_t)((uint64_t)slot * SLOT_SIZE), (off_t)SLOT_SIZE))
		memset(ring_at(slot), 0, LOWSUPER_RING_HEAD); /* the ring then counts as empty */
}

void free_if_done(int slot)
{
	struct source *source = &self.sources[slot];

	if (!source->is_used || source->is_active || source->fds[0] >= 0 || source->fds[1] >= 0 ||
	    (!source->is_dropped && self.control_fd >= 0))
		return;
	for (int i = 0; i < 2; i++) {
		if (self.outputs[i].partial_slot == slot)
			/* still mid-line, but the slot may be reused */
			self.outputs[i].partial_slot = -1;
	}
	if (self.control_fd >= 0) /* otherwise the slot is never reused */
		clear_slot(slot);
	source->is_used = self.is_muted[slot] = 0;
	self.used--;
	notify_master(LOWSUPER_TEE_FREE, slot, 0);
}

static void close_stream(int slot, int stream)
{
	struct source *source = &self.sources[slot];

	epoll_ctl(self.epoll_fd, EPOLL_CTL_DEL, source->fds[stream], NULL);
	close(source->fds[stream]);
	source->fds[stream] = -1;
	if (stream != source->output)
		source->is_contested = 0;
	self.pipes_left += source->pipe_bytes[stream];
	source->pipe_bytes[stream] = 0;
	free_if_done(slot);
}

/*
 * Handle a hangup. An empty pipe is closed unread, because read_source() would allocate a page of
 * the ring. The absence of EPOLLIN proves nothing: the last write may race with the poll.
 */
void hang_up_source(int slot, int stream, int64_t now)
{
	const struct source *source = &self.sources[slot];
	const int is_pipe = source->pipe_bytes[stream] > 0;

	if (is_pipe && !unread_bytes(source->fds[stream]))
		close_stream(slot, stream);
	else
		read_source(slot, stream, now);
}

/* Enlarge a pipe that the daemon has filled, so that the daemon blocks less often. */
static void grow_pipe(struct source *source, int stream)
{
	int size = fcntl(source->fds[stream], F_GETPIPE_SZ);

	if (size <= 0 || size >= PIPE_SIZE_MAX || 3 * size > self.pipes_left)
		return;
	size = fcntl(source->fds[stream], F_SETPIPE_SZ, 4 * size);
	if (size > 0) {
		self.pipes_left -= size - source->pipe_bytes[stream];
		source->pipe_bytes[stream] = size;
	}
}

/*
 * All unsent bytes in a ring go to one output, so they must be sent before the streams switch. Once
 * the other stream waits, the current one may only end its line, or a flood would starve the other.
 */
static int has_turn(const struct source *source, int stream)
{
	const struct lowsuper_ring *ring = source->ring;
	const int has_unsent = ring->sent != ring->total;

	if (stream != source->output)
		return !has_unsent;
	return !source->is_contested || (has_unsent && source->line != ring->total);
}

/* Like read(2), but stop after a newline. */
static ssize_t read_line(int fd, char *to, size_t size)
{
	ssize_t done = 0, nread = 0;

	while ((size_t)done < size && (nread = read(fd, to + done, 1)) > 0)
		if (to[done++] == '\n')
			break;
	return done ? done : nread;
}

/* Read directly into the ring. `reserved` tells concurrent readers what is being overwritten. */
void read_source(int slot, int stream, int64_t now)
{
	struct source *source = &self.sources[slot];
	struct lowsuper_ring *ring = source->ring;
	const uint64_t total = ring->total, pos = total % RING_SIZE, unsent = total - ring->sent;
	const uint64_t space =
		RING_SIZE - unsent < RING_SIZE - pos ? RING_SIZE - unsent : RING_SIZE - pos;
	ssize_t nread;

	if (source->fds[stream] < 0)
		return;
	if (stream != source->output)
		source->is_contested = unsent != 0;
	if (!space || !has_turn(source, stream)) {
		if (unsent) /* otherwise the other stream is already polled, and about to be read */
			pause_stream(source, stream);
		return;
	}
	ring->size = RING_SIZE;
	__atomic_store_n(&ring->reserved, total + space, __ATOMIC_SEQ_CST);
	if (source->is_contested)
		nread = read_line(source->fds[stream], bytes_of(ring) + pos, (size_t)space);
	else
		nread = read(source->fds[stream], bytes_of(ring) + pos, (size_t)space);
	if (nread > 0)
		__atomic_store_n(&ring->total, total + (uint64_t)nread, __ATOMIC_SEQ_CST);
	__atomic_store_n(&ring->reserved, ring->total, __ATOMIC_SEQ_CST);
	if (nread <= 0) {
		if (!nread || (errno != EAGAIN && errno != EINTR))
			close_stream(slot, stream); /* all writers have closed the pipe */
		return;
	}
	if (source->line == total)
		source->since = now;
	for (uint64_t end = pos + (uint64_t)nread; end > pos; end--)
		if (bytes_of(ring)[end - 1] == '\n') {
			source->line = total + end - pos;
			source->since = now;
			break;
		}
	if (self.is_muted[slot])
		ring->sent = ring->total;
	source->output = stream;
	if (nread >= source->pipe_bytes[stream] && source->pipe_bytes[stream])
		grow_pipe(source, stream);
	if (source->is_followed)
		notify_master(LOWSUPER_TEE_NEW_DATA, slot, ring->total);
	source->is_followed = 0;
	if (!source->is_active) {
		source->is_active = 1;
		self.active[self.active_count++] = slot;
	}
}

/* Forward all output that is due. Returns the next epoll timeout in milliseconds, or -1. */
int send_all(int64_t now)
{
	int count = 0, timeout = -1;

	for (int i = 0; i < 2; i++) {
		send_to(i, now);
		if (self.outputs[i].partial_slot && !self.partial_reported) {
			self.partial_reported = 1;
			notify_master(LOWSUPER_TEE_PARTIAL, 0, 0);
		}
	}
	for (int i = 0; i < self.active_count; i++) {
		const int slot = self.active[i];
		struct source *source = &self.sources[slot];
		const int is_sent = source->ring->sent == source->ring->total;

		for (int stream = 0; stream < 2; stream++)
			if (source->paused & 1 << stream && (is_sent || (has_turn(source, stream) &&
			    source->ring->total - source->ring->sent < RING_SIZE / 2)))
				watch_stream(slot, stream);
		if (!is_sent) {
			self.active[count++] = slot;
			if (!self.outputs[source->output].is_blocked && !holds_partial_line(source))
				timeout = HOLD_MS;
			continue;
		}
		for (int stream = 0; stream < 2; stream++)
			if (self.outputs[stream].next > count)
				self.outputs[stream].next--; /* the later sources move up */
		source->is_active = 0;
		free_if_done(slot);
	}
	self.active_count = count;
	return timeout;
}

/* Discard and count everything that has not been written. */
void drop_all(void)
{
	char bytes[4096];

	for (int i = 0; i < 2; i++)
		if (self.outputs[i].staged->total)
			drop_staged(i, ETIMEDOUT);
	for (int i = 0; i < self.active_count; i++) {
		const struct source *source = &self.sources[self.active[i]];
		const size_t size = (size_t)(source->ring->total - source->ring->sent);
		uint64_t *lines = &self.outputs[source->output].loss->lines;

		*lines += count_lines(unsent_bytes(source->ring, size), size);
		for (int stream = 0; stream < 2; stream++) {
			ssize_t left = unread_bytes(source->fds[stream]), nread;

			while (left > 0 &&
			       (nread = read(source->fds[stream], bytes, sizeof bytes)) > 0) {
				*lines += count_lines(bytes, (size_t)nread);
				left -= nread;
			}
		}
	}
}

void set_label(const struct lowsuper_tee_msg *message)
{
	struct source *source = &self.sources[message->place];

	memcpy(source->labels[message->output], message->label, sizeof message->label);
	source->columns[message->output] = (int)message->value;
	if (message->label[0] && !self.outputs[message->output].is_terminal)
		self.outputs[message->output].is_labelled = 1;
	set_window_size(source, message->output);
}

void add_source(const struct lowsuper_tee_msg *message, int fd)
{
	struct source *source = &self.sources[message->place];
	const int stream = message->output;
	struct lowsuper_ring header = { .total = 0 };

	if (!source->is_used) {
		*source = (struct source){ .fds = { -1, -1 }, .is_used = 1 };
		source->ring = ring_at(message->place);
		/*
		 * A killed tee may have left unsent lines. Use pread, because touching the mapping
		 * would allocate a page.
		 */
		if (pread(self.memory_fd, &header, sizeof header,
			  (off_t)((uint64_t)message->place * SLOT_SIZE)) < 0)
			header.total = 0;
		source->line = header.total;
		source->output = stream;
		if (header.sent < header.total) {
			const size_t size = (size_t)(header.total - header.sent);

			source->line = header.sent +
				       after_last_line(unsent_bytes(source->ring, size), size);
			source->is_active = 1;
			self.active[self.active_count++] = message->place;
		}
		self.used++;
		if (message->place >= self.count)
			self.count = message->place + 1;
	}
	source->fds[stream] = fd;
	set_label(message);
	source->pipe_bytes[stream] = fcntl(fd, F_GETPIPE_SZ);
	if (source->pipe_bytes[stream] < 0)
		source->pipe_bytes[stream] = 0; /* a terminal */
	self.pipes_left -= source->pipe_bytes[stream];
	watch_stream(message->place, stream);
}
