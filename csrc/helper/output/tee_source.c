/* The tee's sources: read each daemon's pipes into its ring, and pause when the ring is full. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <unistd.h>

#include "helper/output/tee.h"
#include "helper/output/text.h"

static void watch(int place, int lane)
{
	struct epoll_event event = { .events = EPOLLIN,
				     .data.u64 = 2 * (uint64_t)place + (uint64_t)lane };

	self.sources[place].paused &= ~(1 << lane);
	epoll_ctl(self.epoll_fd, EPOLL_CTL_ADD, self.sources[place].fds[lane], &event);
}

static void pause_lane(struct source *source, int lane)
{
	source->paused |= 1 << lane;
	epoll_ctl(self.epoll_fd, EPOLL_CTL_DEL, source->fds[lane], NULL);
}

void forget_if_done(int place)
{
	struct source *source = &self.sources[place];

	if (!source->is_used || source->is_active || source->fds[0] >= 0 || source->fds[1] >= 0 ||
	    (!source->is_dropped && self.control_fd >= 0))
		return;
	for (int i = 0; i < 2; i++) {
		if (self.outputs[i].open == place)
			self.outputs[i].open = -1; /* still mid-line, but the slot may be reused */
	}
	madvise(source->ring, PLACE, MADV_REMOVE);
	source->is_used = 0;
	self.used--;
	tell(LOWSUPER_TEE_FREE, place, 0);
}

static void close_lane(int place, int lane)
{
	struct source *source = &self.sources[place];

	epoll_ctl(self.epoll_fd, EPOLL_CTL_DEL, source->fds[lane], NULL);
	close(source->fds[lane]);
	source->fds[lane] = -1;
	self.pipes_left += source->pipe_bytes[lane];
	source->pipe_bytes[lane] = 0;
	forget_if_done(place);
}

/* Enlarge a pipe that the daemon has filled, so that the daemon blocks less often. */
static void let_grow(struct source *source, int lane)
{
	int size = fcntl(source->fds[lane], F_GETPIPE_SZ);

	if (size <= 0 || size >= PIPE_MOST || 3 * size > self.pipes_left)
		return;
	size = fcntl(source->fds[lane], F_SETPIPE_SZ, 4 * size);
	if (size > 0) {
		self.pipes_left -= size - source->pipe_bytes[lane];
		source->pipe_bytes[lane] = size;
	}
}

/* Read directly into the ring. `reserved` tells concurrent readers what is being overwritten. */
void take(int place, int lane, int64_t now)
{
	struct source *source = &self.sources[place];
	struct lowsuper_ring *ring = source->ring;
	const uint64_t total = ring->total, at = total % RING, unsent = total - ring->sent;
	const uint64_t room = RING - unsent < RING - at ? RING - unsent : RING - at;
	ssize_t got;

	if (source->fds[lane] < 0)
		return;
	/* All unsent bytes in a ring go to one output, so send them before switching streams. */
	if (!room || (unsent && source->output != lane)) {
		pause_lane(source, lane);
		return;
	}
	ring->size = RING;
	__atomic_store_n(&ring->reserved, total + room, __ATOMIC_SEQ_CST);
	got = read(source->fds[lane], bytes_of(ring) + at, (size_t)room);
	if (got > 0)
		__atomic_store_n(&ring->total, total + (uint64_t)got, __ATOMIC_SEQ_CST);
	__atomic_store_n(&ring->reserved, ring->total, __ATOMIC_SEQ_CST);
	if (got <= 0) {
		if (!got || (errno != EAGAIN && errno != EINTR))
			close_lane(place, lane); /* all writers have closed the pipe */
		return;
	}
	if (source->line == total)
		source->since = now;
	for (uint64_t end = at + (uint64_t)got; end > at; end--)
		if (bytes_of(ring)[end - 1] == '\n') {
			source->line = total + end - at;
			source->since = now;
			break;
		}
	source->output = lane;
	if (got >= source->pipe_bytes[lane] && source->pipe_bytes[lane])
		let_grow(source, lane);
	if (source->is_followed)
		tell(LOWSUPER_TEE_NEWS, place, ring->total);
	source->is_followed = 0;
	if (!source->is_active) {
		source->is_active = 1;
		self.active[self.actives++] = place;
	}
}

/* Forward all output that is due. Returns the next epoll timeout in milliseconds, or -1. */
int send_all(int64_t now)
{
	int count = 0, rest = -1;

	for (int i = 0; i < 2; i++) {
		send_to(i, now);
		if (self.outputs[i].open && !self.told_open) {
			self.told_open = 1;
			tell(LOWSUPER_TEE_OPEN, 0, 0);
		}
	}
	for (int i = 0; i < self.actives; i++) {
		const int place = self.active[i];
		struct source *source = &self.sources[place];
		const int is_sent = source->ring->sent == source->ring->total;

		for (int lane = 0; lane < 2; lane++)
			if (source->paused & 1 << lane && (is_sent || (source->output == lane &&
			    source->ring->total - source->ring->sent < RING / 2)))
				watch(place, lane);
		if (!is_sent) {
			self.active[count++] = place;
			if (!self.outputs[source->output].is_stuck && !keeps_lines(source))
				rest = HOLD_MS;
			continue;
		}
		for (int lane = 0; lane < 2; lane++)
			if (self.outputs[lane].next > count)
				self.outputs[lane].next--; /* the later sources move up */
		source->is_active = 0;
		forget_if_done(place);
	}
	self.actives = count;
	return rest;
}

/* Discard and count everything that has not been written. */
void drop_all(void)
{
	char bytes[4096];

	for (int i = 0; i < 2; i++)
		if (self.outputs[i].staged->total)
			drop_staged(i, ETIMEDOUT);
	for (int i = 0; i < self.actives; i++) {
		const struct source *source = &self.sources[self.active[i]];
		const size_t size = (size_t)(source->ring->total - source->ring->sent);
		uint64_t *lines = &self.outputs[source->output].loss->lines;

		*lines += count_lines(unsent_bytes(source->ring, size), size);
		for (int lane = 0; lane < 2; lane++) {
			ssize_t left = unread_bytes(source->fds[lane]), got;

			while (left > 0 && (got = read(source->fds[lane], bytes, sizeof bytes)) > 0) {
				*lines += count_lines(bytes, (size_t)got);
				left -= got;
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
		self.outputs[message->output].is_named = 1;
	set_size(source, message->output);
}

void add_source(const struct lowsuper_tee_msg *message, int fd)
{
	struct source *source = &self.sources[message->place];
	const int lane = message->output;
	struct lowsuper_ring left = { .total = 0 };

	if (!source->is_used) {
		*source = (struct source){ .fds = { -1, -1 }, .is_used = 1 };
		source->ring = ring_at(message->place);
		/*
		 * A killed tee may have left unsent lines. Use pread, because touching the mapping
		 * would allocate a page.
		 */
		if (pread(self.memory_fd, &left, sizeof left, (off_t)((uint64_t)message->place * PLACE)) < 0)
			left.total = 0;
		source->line = left.total;
		source->output = lane;
		if (left.sent < left.total) {
			const size_t size = (size_t)(left.total - left.sent);

			source->line = left.sent +
				       after_last_line(unsent_bytes(source->ring, size), size);
			source->is_active = 1;
			self.active[self.actives++] = message->place;
		}
		self.used++;
		if (message->place >= self.count)
			self.count = message->place + 1;
	}
	source->fds[lane] = fd;
	set_label(message);
	source->pipe_bytes[lane] = fcntl(fd, F_GETPIPE_SZ);
	if (source->pipe_bytes[lane] < 0)
		source->pipe_bytes[lane] = 0; /* a terminal */
	self.pipes_left -= source->pipe_bytes[lane];
	watch(message->place, lane);
}
