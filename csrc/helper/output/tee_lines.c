/* Move whole lines from the daemons' rings to the tee's outputs, with a prefix if configured. */
#define _GNU_SOURCE
#include <string.h>

#include "helper/helper.h"
#include "helper/output/tee_lines.h"
#include "helper/output/tee_output.h"
#include "helper/output/text.h"

/* Programs such as Vite also clear a terminal by scrolling its contents out of view. */
#define EMPTY_LINES_MAX 2

static void stage(struct lowsuper_ring *staged, const char *bytes, size_t size)
{
	memcpy(bytes_of(staged) + staged->total, bytes, size);
	staged->total += size;
}

/* Stage at most one line, prefixed with the daemon's label. Returns the bytes consumed. */
static size_t stage_labelled(struct output *output, int slot, const char *bytes, size_t size)
{
	const char *label = self.sources[slot].labels[output - self.outputs];
	struct lowsuper_ring *staged = output->staged;
	const size_t space = (size_t)(RING_SIZE - staged->total);
	size_t line = first_line(bytes, size), extra = 1;

	while (label[extra - 1])
		extra++;
	if (line + extra > space) {
		if (staged->total)
			return 0;
		line = space - extra;
	}
	if (output->partial_slot != slot) {
		const int is_empty = output->is_terminal && bytes[0] == '\n';

		if (is_empty && output->empty_lines == EMPTY_LINES_MAX)
			return line;
		output->empty_lines = is_empty ? output->empty_lines + 1 : 0;
		output->filter.state = IN_TEXT;
		if (output->partial_slot)
			stage(staged, "\n", 1);
		stage(staged, label, extra - 1);
	}
	stage(staged, bytes, line);
	if (output->is_terminal) {
		staged->total -= line;
		staged->total += filter_screen(&output->filter, bytes_of(staged) + staged->total, line);
	}
	output->partial_slot = bytes[line - 1] == '\n' ? 0 : slot;
	return line;
}

/* Return the first `size` unsent bytes in one piece, even if they wrap around the ring. */
const char *unsent_bytes(struct lowsuper_ring *ring, size_t size)
{
	static char joined[RING_SIZE] LARGE_VARIABLE;
	const size_t pos = (size_t)(ring->sent % RING_SIZE), first = (size_t)RING_SIZE - pos;

	if (size <= first)
		return bytes_of(ring) + pos;
	memcpy(joined, bytes_of(ring) + pos, first);
	memcpy(joined + first, bytes_of(ring), size - first);
	return joined;
}

/* Stage a source's bytes up to `end`, or as many whole lines as fit. Returns whether all fit. */
static int forward(int slot, uint64_t end)
{
	struct source *source = &self.sources[slot];
	struct lowsuper_ring *ring = source->ring;
	struct output *output = &self.outputs[source->output];
	const char *bytes = unsent_bytes(ring, (size_t)(end - ring->sent));

	while (ring->sent < end) {
		const size_t space = (size_t)(RING_SIZE - output->staged->total);
		size_t size = (size_t)(end - ring->sent);

		if (source->labels[source->output][0]) {
			size = stage_labelled(output, slot, bytes, size);
		} else {
			if (size > space)
				size = after_last_line(bytes, space);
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
int holds_partial_line(const struct source *source)
{
	return source->labels[source->output][0] && self.outputs[source->output].is_labelled &&
	       !source->paused && self.control_fd >= 0;
}

/* Return the stream offset up to which the source's output should be forwarded now. */
static uint64_t due_offset(const struct source *source, int64_t now)
{
	const struct lowsuper_ring *ring = source->ring;
	const int has_exited = (source->fds[0] < 0 && source->fds[1] < 0) ||
			       (now == INT64_MAX && source->exit_sync_id > self.synced_id);
	const int has_waited = now - source->since >= HOLD_NS && !holds_partial_line(source);
	const uint64_t whole = source->line > ring->sent ? source->line : ring->sent;

	if (whole == ring->total || ring->total - whole >= RING_SIZE / 2)
		return ring->total;
	/* The daemon may have written the whole line, and only our read ended within it. */
	if ((has_exited || has_waited) && !unread_bytes(source->fds[source->output]))
		return ring->total;
	return whole;
}

/* Write what is due to one output until it is full. The sources take turns. */
void send_to(int index, int64_t now)
{
	struct output *output = &self.outputs[index];

	if (output->is_blocked || !flush(index))
		return;
	for (int i = 0; i < self.active_count; i++) {
		const int pos = (output->next + i) % self.active_count, slot = self.active[pos];
		const struct source *source = &self.sources[slot];
		const uint64_t before = source->ring->sent;

		while (source->output == index && !forward(slot, due_offset(source, now)))
			if (!flush(index)) {
				output->next = pos + (source->ring->sent != before);
				return;
			}
	}
	output->next = 0;
	flush(index);
}

/* Terminate any unfinished labelled line, because another process is about to write. */
void terminate_lines(void)
{
	for (int i = 0; i < 2; i++) {
		struct output *output = &self.outputs[i];

		if (output->partial_slot && !output->is_blocked) {
			stage(output->staged, "\n", 1);
			output->partial_slot = 0;
			flush(i);
		}
	}
}
