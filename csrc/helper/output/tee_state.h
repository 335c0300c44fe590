/* The tee's state. Each of tee_output, tee_lines, tee_source and tee.c uses only those before it. */
#ifndef LOWSUPER_TEE_STATE_H
#define LOWSUPER_TEE_STATE_H

#include <stddef.h>
#include <sys/ioctl.h>

#include "common/channel.h"
#include "helper/output/screen.h"
#include "helper/output/writer.h"
#include "protocol/constants.h"
#include "protocol/ring.h"
#include "protocol/tee_messages.h"

#define SOURCES_MAX LOWSUPER_TEE_RINGS
#define RING_SIZE ((uint64_t)LOWSUPER_TEE_BYTES)
#define SLOT_SIZE ((uint64_t)LOWSUPER_RING_HEAD + RING_SIZE)
#define PIPE_SIZE_MAX 65536
/* timeout for a stalled output after the master has exited */
#define DRAIN_NS 30000000000
#define STALLED_MS 1000			/* interval between checks of that timeout */
#define EVENTS 64

enum event_source { EVENT_CONTROL = 2 * SOURCES_MAX, EVENT_OUTPUT };

struct output {
	struct writer writer;
	int is_terminal;
	int is_labelled;		/* has line labels and is not a terminal */
	struct winsize size;		/* window size of the terminal */
	int is_blocked;			/* waiting for EPOLLOUT */
	int64_t reported_since;		/* the last blockage of which the master was told */
	int may_block;			/* it could not be reopened with O_NONBLOCK */
	int next;			/* index in `active` of the source to serve first */
	int partial_slot;		/* slot whose labelled line is unterminated, or 0 */
	struct lowsuper_ring *staged;	/* linear buffer; bytes `sent` to `total` are unwritten */
	struct lowsuper_tee_loss *loss;
	struct lowsuper_tee_blockage *blockage;
	struct screen_filter filter;	/* for labelled lines on a terminal */
	int empty_lines;		/* consecutive ones among those */
};

struct source {
	int fds[2];			/* read ends of the daemon's stdout and stderr, or -1 */
	int pipe_bytes[2];
	int paused;			/* bit n: fds[n] is not polled until the ring has space */
	int output;			/* destination of the unsent bytes */
	int is_contested;		/* the other stream has output, and is read next */
	int is_used, is_active, is_dropped, is_followed;
	uint64_t line;			/* stream offset after the last complete line */
	int64_t since;			/* boot_ns() when the partial line started */
	uint64_t exit_sync_id;		/* ID of the first sync after the daemon's exit */
	struct lowsuper_ring *ring;
	char labels[2][LOWSUPER_TEE_LABEL];
	int columns[2];			/* display width of each label */
};

struct tee {
	int control_fd, epoll_fd, memory_fd;
	char *memory;
	int slots;			/* rings that fit in the memory */
	int64_t pipes_left;		/* remaining pipe capacity budget, in bytes */
	struct output outputs[2];
	struct source sources[SOURCES_MAX];
	char is_muted[SOURCES_MAX];	/* by slot; set before the source is added */
	int active[SOURCES_MAX];	/* slots with unsent bytes, in order of arrival */
	int active_count, used;
	int count;			/* highest slot ever used, plus one */
	int has_written;		/* output was written in this event loop iteration */
	int partial_reported;		/* the master knows that it must sync before writing */
	/* rounds: iterations left before the sync is acknowledged */
	int sync_pending, rounds;
	uint64_t sync_id, synced_id;
};

extern struct tee self;

static inline struct lowsuper_ring *ring_at(int slot)
{
	return (void *)(self.memory + (uint64_t)slot * SLOT_SIZE);
}

static inline char *bytes_of(struct lowsuper_ring *ring)
{
	return (char *)ring + LOWSUPER_RING_HEAD;
}

static inline void notify_master(int op, int slot, uint64_t value)
{
	const struct lowsuper_tee_msg message = { .op = op, .place = slot, .value = value };

	if (self.control_fd >= 0)
		lowsuper_send(self.control_fd, &message, sizeof message, -1);
}

#endif
