/* The tee's outputs: write staged lines without blocking, and count those that are lost. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/stat.h>
#include <termios.h>
#include <unistd.h>

#include "helper/helper.h"
#include "helper/output/tee_output.h"
#include "helper/output/text.h"

struct tee self LARGE_VARIABLE;

/*
 * O_NONBLOCK would affect every process that shares the open file description, so reopen a pipe or
 * terminal instead. Regular files do not block for long. log/master.py does the same.
 */
static int open_output(int fd)
{
	const int access = fcntl(fd, F_GETFL) & O_ACCMODE;
	struct stat status;
	char path[40];
	int reopened;

	if (fstat(fd, &status) || (!S_ISFIFO(status.st_mode) && !S_ISCHR(status.st_mode)))
		return fd;
	join_text(path, "/proc/self/fd/", "", fd);
	reopened = open(path, access | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
	if (reopened < 0)
		return fd;
	close(fd);
	return reopened;
}

/* Set the window size of a daemon's pseudoterminal, if it has one, allowing for the label. */
void set_window_size(const struct source *source, int stream)
{
	struct winsize size = self.outputs[stream].size;

	if (size.ws_col > 2 * source->columns[stream])
		size.ws_col = (unsigned short)(size.ws_col - source->columns[stream]);
	if (size.ws_col && source->fds[stream] >= 0)
		ioctl(source->fds[stream], TIOCSWINSZ, &size);
}

/* Poll the window size, because only the foreground process group receives SIGWINCH. */
static void refresh_window_size(int index)
{
	struct output *output = &self.outputs[index];
	struct winsize size;

	if (!output->is_terminal || ioctl(output->writer.fd, TIOCGWINSZ, &size) ||
	    (size.ws_col == output->size.ws_col && size.ws_row == output->size.ws_row))
		return;
	output->size = size;
	for (int i = 0; i < self.count; i++)
		set_window_size(&self.sources[i], index);
}

void set_output(int index, int fd)
{
	struct output *output = &self.outputs[index];
	struct termios modes;

	if (output->writer.fd >= 0)
		epoll_ctl(self.epoll_fd, EPOLL_CTL_DEL, output->writer.fd, NULL);
	writer_open(&output->writer, open_output(fd));
	output->is_terminal = !ioctl(output->writer.fd, TCGETS, &modes);
	output->is_labelled = output->is_blocked = output->partial_slot = 0;
	output->may_block = !output->writer.is_file && output->writer.fd == fd;
	output->staged = ring_at(index);
	output->loss = (void *)(output->staged + 1);
	output->blockage = (void *)(output->loss + 1);
	output->blockage->since = 0;
	refresh_window_size(index);
}

/* Move the writer's losses to the shared memory, and notify the master of a new error. */
static void record_loss(int index)
{
	struct output *output = &self.outputs[index];

	output->loss->lines += output->writer.lost;
	output->writer.lost = 0;
	if (!output->writer.err)
		return;
	if (!output->loss->err)
		notify_master(LOWSUPER_TEE_FAILING, index, (uint64_t)output->writer.err);
	output->loss->err = (uint64_t)output->writer.err;
}

/* Write or drop some of the staged bytes. Returns their number, or 0 if the output would block. */
static size_t put_staged(struct output *output)
{
	struct pollfd writable = { .fd = output->writer.fd, .events = POLLOUT };
	struct lowsuper_ring *staged = output->staged;

	if (output->may_block && !poll(&writable, 1, 0))
		return 0;
	return writer_put(&output->writer, bytes_of(staged) + staged->sent,
			  (size_t)(staged->total - staged->sent));
}

/* Discard and count the staged lines, which cannot be written because of `err`. */
void drop_staged(int index, int err)
{
	struct output *output = &self.outputs[index];
	struct lowsuper_ring *staged = output->staged;

	writer_fail(&output->writer, err);
	writer_drop(&output->writer, bytes_of(staged) + staged->sent,
		    (size_t)(staged->total - staged->sent));
	staged->sent = staged->total = 0;
	record_loss(index);
}

/* Report the lines that an output has lost: to the master, or else on standard error. */
void report_loss(int index)
{
	struct lowsuper_tee_loss *loss = self.outputs[index].loss;
	const int64_t lines = loss->lines ? (int64_t)loss->lines : 1; /* 0: part of a line */
	struct pollfd log = { .fd = self.outputs[1].writer.fd, .events = POLLOUT };
	char text[256];

	if (!loss->err)
		return;
	if (self.control_fd >= 0) {
		notify_master(LOWSUPER_TEE_RECOVERED, index, (uint64_t)lines);
	} else {
		join_text(text, "lowsuper: ", "", lines);
		join_text(text, text, " lines of daemon output were lost: ", -1);
		join_text(text, text, strerror((int)loss->err), -1);
		join_text(text, text, "\n", -1);
		if (poll(&log, 1, 0) <= 0 || write(log.fd, text, strlen(text)) < 0)
			return;
	}
	*loss = (struct lowsuper_tee_loss){ 0 };
}

/* Write the staged bytes, dropping them on an error. Returns 0 if the output would block. */
int flush(int index)
{
	struct output *output = &self.outputs[index];
	struct lowsuper_ring *staged = output->staged;

	if (staged->total)
		refresh_window_size(index);
	while (staged->sent < staged->total) {
		const size_t consumed = put_staged(output);
		struct epoll_event event = { .events = EPOLLOUT | EPOLLONESHOT,
					     .data.u64 = EVENT_OUTPUT + (uint64_t)index };

		if (!consumed) {
			if (epoll_ctl(self.epoll_fd, EPOLL_CTL_MOD, output->writer.fd, &event))
				epoll_ctl(self.epoll_fd, EPOLL_CTL_ADD, output->writer.fd, &event);
			output->is_blocked = 1;
			if (!output->blockage->since)
				output->blockage->since = boot_ns();
			return 0;
		}
		staged->sent += consumed;
		output->blockage->since = 0;
		self.has_written |= !output->writer.err;
		record_loss(index);
	}
	if (staged->total && !output->writer.err)
		report_loss(index);
	staged->sent = staged->total = 0;
	output->is_blocked = 0;
	return 1;
}
