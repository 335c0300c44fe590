/*
 * The tee: what plain daemons write goes on to the master's own output, and the last of it stays in
 * memory that the master can read. One process for all daemons of a master; it ends with them.
 *
 * Each daemon has a ring, in which its lines also wait for the output. Only when that is full of
 * what nobody takes does the daemon have to wait, as it would if it wrote there itself. Whole lines
 * go on at once, so that those of two daemons do not mix; the rest of a line a moment later. Where
 * lines have names, and nobody looks at a terminal, a line goes on when it is whole.
 *
 * Its plan: fds[0] the memory (see struct lowsuper_ring, one after the other; the first two hold
 * what an output has not taken yet), fds[1] and fds[2] the master's standard output and error.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <termios.h>
#include <unistd.h>

#include "common/channel.h"
#include "helper/helper.h"
#include "helper/output/text.h"
#include "protocol/constants.h"
#include "protocol/plan.h"
#include "protocol/ring.h"
#include "protocol/tee_messages.h"

#define SOURCES_MAX LOWSUPER_TEE_RINGS
#define RING ((uint64_t)LOWSUPER_TEE_BYTES)
#define PLACE ((uint64_t)LOWSUPER_RING_HEAD + RING)
#define PIPE_MOST 65536
#define HOLD_NS 50000000		/* for the rest of a line */
#define HOLD_MS 50
#define LAST_MS 1000			/* for an output that takes nothing, once the master has ended */
#define EVENTS 64

enum event_source { EVENT_CONTROL = 2 * SOURCES_MAX, EVENT_OUTPUT };

struct output {
	int fd;				/* -1: it is gone */
	int is_terminal;
	int is_named;			/* not a terminal, and yet its lines have names */
	struct winsize size;		/* of the terminal */
	int is_stuck;			/* it will be said when it takes more */
	int first;			/* whose lines are to come next, or 0 */
	int open;			/* whose line has a name and no end yet, or 0 */
	struct lowsuper_ring *staged;	/* from `sent` to `total`, both below RING */
};

struct source {
	int fds[2];			/* where it writes, for each output; -1: nowhere */
	int pipe_bytes[2];
	int paused;			/* bit n: fds[n] is not watched, for want of room */
	int output;			/* that its unsent bytes go to */
	int is_used, is_active, is_dropped, is_followed;
	uint64_t line;			/* what came up to the end of its last whole line */
	int64_t since;			/* boot_ns(), when the rest of a line began to wait */
	uint64_t ended;			/* the question before whose answer its daemon has ended */
	struct lowsuper_ring *ring;
	char labels[2][LOWSUPER_TEE_LABEL];
	int columns[2];			/* that the labels take */
};

static struct {
	int control_fd, epoll_fd, memory_fd;
	char *memory;
	int64_t pipes_left;		/* bytes by which our pipes may grow */
	struct output outputs[2];
	struct source sources[SOURCES_MAX];
	int active[SOURCES_MAX];	/* those with unsent bytes, in the order in which they came */
	int actives, used;
	int count;			/* of sources ever used */
	int told_open;			/* the master knows that it has to ask before it writes */
	int asked, rounds;		/* the master waits for what was written before it asked */
	uint64_t question, answered;
} self;

static struct lowsuper_ring *ring_at(int place)
{
	return (void *)(self.memory + (uint64_t)place * PLACE);
}

static char *bytes_of(struct lowsuper_ring *ring)
{
	return (char *)ring + LOWSUPER_RING_HEAD;
}

static void tell(int op, int place, uint64_t value)
{
	const struct lowsuper_tee_msg message = { .op = op, .place = place, .value = value };

	if (self.control_fd >= 0)
		lowsuper_send(self.control_fd, &message, sizeof message, -1);
}

/* Outputs. */

/*
 * O_NONBLOCK belongs to the open file, which others share, so a pipe or a terminal is opened once
 * more; a file never blocks for long. See `log/master.py`, which does the same.
 */
static int open_output(int fd)
{
	const int access = fcntl(fd, F_GETFL) & O_ACCMODE;
	struct stat status;
	char path[40];
	int again;

	if (fstat(fd, &status) || (!S_ISFIFO(status.st_mode) && !S_ISCHR(status.st_mode)))
		return fd;
	join_text(path, "/proc/self/fd/", "", fd);
	again = open(path, access | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
	if (again < 0)
		return fd;
	close(fd);
	return again;
}

/* What a daemon is told of the size of its own terminal; nothing where it has none. */
static void set_size(const struct source *source, int lane)
{
	struct winsize size = self.outputs[lane].size;

	if (size.ws_col > 2 * source->columns[lane])
		size.ws_col = (unsigned short)(size.ws_col - source->columns[lane]);
	if (size.ws_col && source->fds[lane] >= 0)
		ioctl(source->fds[lane], TIOCSWINSZ, &size);
}

/* A change of its size is told to the foreground only, which we are not in. */
static void look_at_size(int index)
{
	struct output *output = &self.outputs[index];
	struct winsize size;

	if (!output->is_terminal || ioctl(output->fd, TIOCGWINSZ, &size) ||
	    (size.ws_col == output->size.ws_col && size.ws_row == output->size.ws_row))
		return;
	output->size = size;
	for (int i = 0; i < self.count; i++)
		set_size(&self.sources[i], index);
}

static void set_output(int index, int fd)
{
	struct output *output = &self.outputs[index];
	struct termios modes;

	if (output->fd >= 0)
		close(output->fd);
	output->fd = open_output(fd);
	output->is_terminal = !ioctl(output->fd, TCGETS, &modes);
	output->is_named = output->is_stuck = output->open = 0;
	output->staged = ring_at(index);
	look_at_size(index);
}

/*
 * How much to write at once. Others write there, too: a pipe takes up to PIPE_BUF bytes as one, so
 * those have to be whole lines where lines matter.
 */
static size_t portion_of(const struct output *output)
{
	const char *bytes = bytes_of(output->staged) + output->staged->sent;
	const size_t size = (size_t)(output->staged->total - output->staged->sent);
	size_t end = PIPE_BUF;

	if (!output->is_named || size <= PIPE_BUF)
		return size;
	while (end && bytes[end - 1] != '\n')
		end--;
	return end ? end : first_line(bytes, size);
}

/* Write what is staged; returns whether there is room again. What nobody can take is dropped. */
static int flush(int index)
{
	struct output *output = &self.outputs[index];
	struct lowsuper_ring *staged = output->staged;

	if (staged->total)
		look_at_size(index);
	while (staged->sent < staged->total) {
		const ssize_t written = write(output->fd, bytes_of(staged) + staged->sent,
					      portion_of(output));
		struct epoll_event event = { .events = EPOLLOUT | EPOLLONESHOT,
					     .data.u64 = EVENT_OUTPUT + (uint64_t)index };

		if (written > 0) {
			staged->sent += (uint64_t)written;
		} else if (written < 0 && errno == EAGAIN) {
			if (epoll_ctl(self.epoll_fd, EPOLL_CTL_MOD, output->fd, &event))
				epoll_ctl(self.epoll_fd, EPOLL_CTL_ADD, output->fd, &event);
			output->is_stuck = 1;
			return 0;
		} else if (!written || errno != EINTR) {
			break; /* the reader is gone, or the disk is full */
		}
	}
	staged->sent = staged->total = 0;
	output->is_stuck = 0;
	return 1;
}

static void stage(struct lowsuper_ring *staged, const char *bytes, size_t size)
{
	memcpy(bytes_of(staged) + staged->total, bytes, size);
	staged->total += size;
}

/* A piece of a line with the daemon's name in front; how much of it there was room for. */
static size_t stage_labelled(struct output *output, int place, const char *bytes, size_t size)
{
	const char *label = self.sources[place].labels[output - self.outputs];
	struct lowsuper_ring *staged = output->staged;
	const size_t room = (size_t)(RING - staged->total);
	size_t line = first_line(bytes, size), extra = 1;

	while (label[extra - 1])
		extra++;
	if (line + extra > room) {
		if (staged->total)
			return 0;
		line = room - extra;
	}
	if (output->open != place) {
		if (output->open)
			stage(staged, "\n", 1);
		stage(staged, label, extra - 1);
	}
	stage(staged, bytes, line);
	output->open = bytes[line - 1] == '\n' ? 0 : place;
	return line;
}

/* Stage what came up to `end`; returns whether there was room for all of it. */
static int forward(int place, uint64_t end)
{
	struct source *source = &self.sources[place];
	struct lowsuper_ring *ring = source->ring;
	struct output *output = &self.outputs[source->output];

	while (ring->sent < end) {
		const uint64_t at = ring->sent % RING;
		const char *bytes = bytes_of(ring) + at;
		size_t size = (size_t)(end - ring->sent < RING - at ? end - ring->sent : RING - at);

		if (source->labels[source->output][0]) {
			size = stage_labelled(output, place, bytes, size);
		} else if (size > RING - output->staged->total) {
			size = 0;
		} else {
			stage(output->staged, bytes, size);
		}
		if (!size)
			return 0;
		ring->sent += size;
	}
	return 1;
}

/*
 * Whether the rest of a line waits until it is whole: nobody looks at it, and nothing waits for it,
 * neither what the daemon writes to the other output nor the end of this process.
 */
static int keeps_lines(const struct source *source)
{
	return source->labels[source->output][0] && self.outputs[source->output].is_named &&
	       !source->paused && self.control_fd >= 0;
}

/* How far the bytes of a source are to go on by now; all of those whose daemon has ended. */
static uint64_t due_of(const struct source *source, int64_t now)
{
	const struct lowsuper_ring *ring = source->ring;
	const int is_over = (source->fds[0] < 0 && source->fds[1] < 0) ||
			    (now == INT64_MAX && source->ended > self.answered);

	if (is_over || ring->total - ring->sent >= RING / 2 ||
	    (now - source->since >= HOLD_NS && !keeps_lines(source)))
		return ring->total;
	return source->line > ring->sent ? source->line : ring->sent;
}

/* Send on what is due of a source; returns 0 when its output takes no more for now. */
static int send_on(int place, int64_t now)
{
	struct source *source = &self.sources[place];

	while (!forward(place, due_of(source, now)))
		if (!flush(source->output)) {
			self.outputs[source->output].first = place;
			return 0;
		}
	return 1;
}

/* Sources. */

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

static void forget_if_done(int place)
{
	struct source *source = &self.sources[place];

	if (!source->is_used || source->is_active || source->fds[0] >= 0 || source->fds[1] >= 0 ||
	    (!source->is_dropped && self.control_fd >= 0))
		return;
	for (int i = 0; i < 2; i++) {
		if (self.outputs[i].first == place)
			self.outputs[i].first = 0;
		if (self.outputs[i].open == place)
			self.outputs[i].open = -1; /* no place, and yet not the beginning of a line */
	}
	madvise(source->ring, PLACE, MADV_REMOVE);
	source->is_used = 0;
	self.used--;
	tell(LOWSUPER_TEE_FREE, place, 0);
}

static void close_lane(int place, int lane)
{
	struct source *source = &self.sources[place];

	close(source->fds[lane]);
	source->fds[lane] = -1;
	self.pipes_left += source->pipe_bytes[lane];
	source->pipe_bytes[lane] = 0;
	forget_if_done(place);
}

/* A daemon that makes use of all its pipe gets a larger one: it has to wait for us less often. */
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

/* Straight into the ring. `reserved` says what is being overwritten to whoever reads meanwhile. */
static void take(int place, int lane, int64_t now)
{
	struct source *source = &self.sources[place];
	struct lowsuper_ring *ring = source->ring;
	const uint64_t total = ring->total, at = total % RING, unsent = total - ring->sent;
	const uint64_t room = RING - unsent < RING - at ? RING - unsent : RING - at;
	ssize_t got;

	if (source->fds[lane] < 0)
		return;
	/* What is in the ring goes to one output: that of the other has to be sent first. */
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
			close_lane(place, lane); /* nobody writes to it any more */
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

/* Send on what is due of all; returns how long to sleep after it, in ms, or -1. */
static int send_all(int64_t now)
{
	int count = 0, rest = -1, can[2];

	for (int i = 0; i < 2; i++) {
		struct output *output = &self.outputs[i];
		const int first = output->first;

		can[i] = !output->is_stuck && flush(i);
		output->first = can[i] ? 0 : first;
		if (can[i] && first)
			can[i] = send_on(first, now);
	}
	for (int i = 0; i < self.actives; i++) {
		struct source *source = &self.sources[self.active[i]];

		if (can[source->output])
			can[source->output] = send_on(self.active[i], now);
	}
	for (int i = 0; i < 2; i++) {
		if (can[i])
			flush(i);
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
		source->is_active = 0;
		forget_if_done(place);
	}
	self.actives = count;
	return rest;
}

/* The master. */

static void set_label(const struct lowsuper_tee_msg *message)
{
	struct source *source = &self.sources[message->place];

	memcpy(source->labels[message->output], message->label, sizeof message->label);
	source->columns[message->output] = (int)message->value;
	if (message->label[0] && !self.outputs[message->output].is_terminal)
		self.outputs[message->output].is_named = 1;
	set_size(source, message->output);
}

static void add(const struct lowsuper_tee_msg *message, int fd)
{
	struct source *source = &self.sources[message->place];
	const int lane = message->output;
	struct lowsuper_ring left = { .total = 0 };

	if (!source->is_used) {
		*source = (struct source){ .fds = { -1, -1 }, .is_used = 1 };
		source->ring = ring_at(message->place);
		/* There may be lines of another tee, which was killed. A look at it in memory costs a page. */
		if (pread(self.memory_fd, &left, sizeof left, (off_t)((uint64_t)message->place * PLACE)) < 0)
			left.total = 0;
		source->line = left.total;
		source->output = lane;
		if (left.sent < left.total) {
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

static void obey(const struct lowsuper_tee_msg *message, int fd)
{
	struct source *source = &self.sources[message->place];

	switch (message->op) {
	case LOWSUPER_TEE_ADD:
		add(message, fd);
		break;
	case LOWSUPER_TEE_OUTPUT:
		flush(message->output);
		set_output(message->output, fd);
		break;
	case LOWSUPER_TEE_DROP:
		source->is_dropped = 1;
		forget_if_done(message->place);
		break;
	case LOWSUPER_TEE_FOLLOW:
		if (source->is_used && source->ring->total != message->value)
			tell(LOWSUPER_TEE_NEWS, message->place, source->ring->total);
		else
			source->is_followed = 1;
		break;
	case LOWSUPER_TEE_RELABEL:
		set_label(message);
		break;
	case LOWSUPER_TEE_ENDED:
		source->ended = message->value;
		break;
	case LOWSUPER_TEE_ASK:
		self.asked = 1;
		self.rounds = self.used / EVENTS + 1;
		self.question = message->value;
		break;
	default:
		break;
	}
}

static void read_control(void)
{
	struct lowsuper_tee_msg message;
	int size, fd;

	while ((size = lowsuper_receive(self.control_fd, &message, sizeof message, &fd)) ==
	       sizeof message) {
		const int has_fd = message.op == LOWSUPER_TEE_ADD ||
				   message.op == LOWSUPER_TEE_OUTPUT;

		if (message.place < 0 || message.place >= SOURCES_MAX || message.output < 0 ||
		    message.output > 1 || has_fd != (fd >= 0))
			_exit(127); /* it is our own master */
		obey(&message, fd);
	}
	if (size == -EAGAIN)
		return;
	close(self.control_fd);
	self.control_fd = -1;
	for (int i = 0; i < self.count; i++)
		forget_if_done(i);
}

/* End the lines that have a name and no end: others will write there. */
static void end_lines(void)
{
	for (int i = 0; i < 2; i++) {
		struct output *output = &self.outputs[i];

		if (output->open && !output->is_stuck) {
			stage(output->staged, "\n", 1);
			output->open = 0;
			flush(i);
		}
	}
}

/*
 * Tell the master that all which was written before it asked has gone on, so that what it says of a
 * daemon's end comes after the daemon's last words.
 */
static void answer(void)
{
	send_all(INT64_MAX); /* a rest of a line, too, where that need not be whole */
	end_lines();
	self.asked = self.told_open = 0;
	self.answered = self.question;
	tell(LOWSUPER_TEE_ANSWER, 0, self.question);
}

/* The process. */

static void set_up(struct task *task)
{
	int fds[] = { task->head.channel_fd, task->fds[0].fd, task->fds[1].fd, task->fds[2].fd, -1 };
	struct epoll_event event = { .events = EPOLLIN, .data.u64 = EVENT_CONTROL };

	prctl(PR_SET_NAME, "lowsuper-tee", 0, 0, 0);
	/* A terminal's signals are for the master. */
	if (setsid() < 0 || chdir("/"))
		task_fail(task, LOWSUPER_STEP_SETSID, errno, 0);
	self.memory = mmap(NULL, SOURCES_MAX * PLACE, PROT_READ | PROT_WRITE, MAP_SHARED, fds[1], 0);
	self.epoll_fd = epoll_create1(EPOLL_CLOEXEC);
	if (self.memory == MAP_FAILED || self.epoll_fd < 0)
		task_fail(task, LOWSUPER_STEP_PLAN, errno, 0);
	self.pipes_left = find_pipes_most();
	for (int i = 0; i < 2; i++) {
		self.outputs[i].fd = -1;
		set_output(i, fcntl(fds[2 + i], F_DUPFD_CLOEXEC, 3));
		fds[2 + i] = self.outputs[i].fd;
	}
	self.control_fd = fds[0];
	self.memory_fd = fds[1];
	fds[4] = self.epoll_fd;
	keep_fds(fds, sizeof fds / sizeof *fds);
	drop_rights(0);
	epoll_ctl(self.epoll_fd, EPOLL_CTL_ADD, self.control_fd, &event);
}

static int has_staged(void)
{
	return self.outputs[0].staged->total || self.outputs[1].staged->total;
}

void tee_run(struct task *task)
{
	struct epoll_event events[EVENTS];
	int rest = -1;

	if (task->plan->fds != 3)
		task_fail(task, LOWSUPER_STEP_PLAN, EINVAL, 7);
	set_up(task);
	while (self.control_fd >= 0 || self.used || has_staged()) {
		const int is_alone = self.control_fd < 0 && (self.actives || has_staged());
		const int patience = self.asked ? 0 : rest < 0 && is_alone ? LAST_MS : rest;
		const int count = epoll_wait(self.epoll_fd, events, EVENTS, patience);
		const int64_t now = boot_ns();

		if (!count && patience == LAST_MS)
			break; /* nobody takes the rest */
		for (int i = 0; i < count; i++) {
			const uint64_t which = events[i].data.u64;

			if (which >= EVENT_OUTPUT)
				self.outputs[which - EVENT_OUTPUT].is_stuck = 0;
			else if (which == EVENT_CONTROL)
				read_control();
			else
				take((int)(which / 2), (int)(which % 2), now);
		}
		rest = send_all(now);
		if (self.asked && (!count || !self.rounds--))
			answer();
	}
	end_lines();
	_exit(0);
}
