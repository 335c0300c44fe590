/* Move whole lines from the daemons' rings to the tee's outputs, with a prefix if configured. */
#define _GNU_SOURCE
#include <string.h>

#include "helper/output/tee.h"
#include "helper/output/text.h"

static void stage(struct lowsuper_ring *staged, const char *bytes, size_t size)
{
	memcpy(bytes_of(staged) + staged->total, bytes, size);
	staged->total += size;
}

/* Stage at most one line, prefixed with the daemon's label. Returns the bytes consumed. */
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

/* Return the first `size` unsent bytes in one piece, even if they wrap around the ring. */
const char *unsent_bytes(struct lowsuper_ring *ring, size_t size)
{
	static char joined[RING];
	const size_t at = (size_t)(ring->sent % RING), first = (size_t)RING - at;

	if (size <= first)
		return bytes_of(ring) + at;
	memcpy(joined, bytes_of(ring) + at, first);
	memcpy(joined + first, bytes_of(ring), size - first);
	return joined;
}

/* Stage a source's bytes up to `end`, or as many whole lines as fit. Returns whether all fit. */
static int forward(int place, uint64_t end)
{
	struct source *source = &self.sources[place];
	struct lowsuper_ring *ring = source->ring;
	struct output *output = &self.outputs[source->output];
	const char *bytes = unsent_bytes(ring, (size_t)(end - ring->sent));

	while (ring->sent < end) {
		const size_t room = (size_t)(RING - output->staged->total);
		size_t size = (size_t)(end - ring->sent);

		if (source->labels[source->output][0]) {
			size = stage_labelled(output, place, bytes, size);
		} else {
			if (size > room)
				size = after_last_line(bytes, room);
			stage(output->staged, bytes, size);
		}
		if (!size)
			return 0;
		ring->sent += size;
		bytes += size;
	}
	return 1;
}

/* Return the number of bytes that wait in a pipe. */
int unread_bytes(int fd)
{
	int size;

	return ioctl(fd, FIONREAD, &size) ? 0 : size;
}

/*
 * Return whether a partial line is held until it is complete. This applies to labelled outputs that
 * are not terminals, unless it would block the daemon's other stream or the tee's exit.
 */
int keeps_lines(const struct source *source)
{
	return source->labels[source->output][0] && self.outputs[source->output].is_named &&
	       !source->paused && self.control_fd >= 0;
}

/* Return the stream offset up to which the source's output should be forwarded now. */
static uint64_t due_of(const struct source *source, int64_t now)
{
	const struct lowsuper_ring *ring = source->ring;
	const int is_over = (source->fds[0] < 0 && source->fds[1] < 0) ||
			    (now == INT64_MAX && source->ended > self.answered);
	const int has_waited = now - source->since >= HOLD_NS && !keeps_lines(source);
	const uint64_t whole = source->line > ring->sent ? source->line : ring->sent;

	if (whole == ring->total || ring->total - whole >= RING / 2)
		return ring->total;
	/* The daemon may have written the whole line, and only our read ended within it. */
	if ((is_over || has_waited) && !unread_bytes(source->fds[source->output]))
		return ring->total;
	return whole;
}

/* Write what is due to one output until it is full. The sources take turns. */
void send_to(int index, int64_t now)
{
	struct output *output = &self.outputs[index];

	if (output->is_stuck || !flush(index))
		return;
	for (int i = 0; i < self.actives; i++) {
		const int at = (output->next + i) % self.actives, place = self.active[at];
		const struct source *source = &self.sources[place];
		const uint64_t before = source->ring->sent;

		while (source->output == index && !forward(place, due_of(source, now)))
			if (!flush(index)) {
				output->next = at + (source->ring->sent != before);
				return;
			}
	}
	output->next = 0;
	flush(index);
}

/* Terminate any unfinished labelled line, because another process is about to write. */
void end_lines(void)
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
