/* The state of the tee, and the functions that its files share. See tee.c. */
#ifndef LOWSUPER_TEE_H
#define LOWSUPER_TEE_H

#include <stddef.h>
#include <sys/ioctl.h>

#include "common/channel.h"
#include "protocol/constants.h"
#include "protocol/ring.h"
#include "protocol/tee_messages.h"

#define SOURCES_MAX LOWSUPER_TEE_RINGS
#define RING ((uint64_t)LOWSUPER_TEE_BYTES)
#define PLACE ((uint64_t)LOWSUPER_RING_HEAD + RING)
#define PIPE_MOST 65536
#define HOLD_NS 50000000		/* for the rest of a line */
#define HOLD_MS 50
#define DRAIN_NS 30000000000		/* without progress, once the master has exited */
#define STALLED_MS 1000			/* between checks of that timeout */
#define EVENTS 64

enum event_source { EVENT_CONTROL = 2 * SOURCES_MAX, EVENT_OUTPUT };

struct output {
	int fd;				/* -1: it is gone */
	int is_terminal;
	int is_named;			/* not a terminal, and yet its lines have names */
	struct winsize size;		/* of the terminal */
	int is_stuck;			/* it will be said when it takes more */
	int is_file;
	int may_block;			/* it could not be reopened with O_NONBLOCK */
	int next;			/* index in `active` of the source to serve first */
	int open;			/* whose line has a name and no end yet, or 0 */
	struct lowsuper_ring *staged;	/* from `sent` to `total`, both below RING */
	struct lowsuper_tee_loss *loss;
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

struct tee {
	int control_fd, epoll_fd, memory_fd;
	char *memory;
	int places;			/* rings that fit in the memory */
	int64_t pipes_left;		/* bytes by which our pipes may grow */
	struct output outputs[2];
	struct source sources[SOURCES_MAX];
	int active[SOURCES_MAX];	/* those with unsent bytes, in the order in which they came */
	int actives, used;
	int count;			/* of sources ever used */
	int has_written;		/* in this iteration of the event loop */
	int told_open;			/* the master knows that it has to ask before it writes */
	int asked, rounds;		/* the master waits for what was written before it asked */
	uint64_t question, answered;
};

extern struct tee self;

static inline struct lowsuper_ring *ring_at(int place)
{
	return (void *)(self.memory + (uint64_t)place * PLACE);
}

static inline char *bytes_of(struct lowsuper_ring *ring)
{
	return (char *)ring + LOWSUPER_RING_HEAD;
}

static inline void tell(int op, int place, uint64_t value)
{
	const struct lowsuper_tee_msg message = { .op = op, .place = place, .value = value };

	if (self.control_fd >= 0)
		lowsuper_send(self.control_fd, &message, sizeof message, -1);
}

/* tee_output.c */
void set_size(const struct source *source, int lane);
void set_output(int index, int fd);
void drop_staged(int index, int err);
void report_loss(int index);
int flush(int index);

/* tee_lines.c */
const char *unsent_bytes(struct lowsuper_ring *ring, size_t size);
int unread_bytes(int fd);
int keeps_lines(const struct source *source);
void send_to(int index, int64_t now);
void end_lines(void);

/* tee_source.c */
void forget_if_done(int place);
void take(int place, int lane, int64_t now);
int send_all(int64_t now);
void drop_all(void);
void set_label(const struct lowsuper_tee_msg *message);
void add_source(const struct lowsuper_tee_msg *message, int fd);

#endif
