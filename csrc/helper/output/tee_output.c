/* The tee's outputs: write staged lines without blocking, and count those that are lost. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/stat.h>
#include <termios.h>
#include <unistd.h>

#include "helper/output/tee.h"
#include "helper/output/text.h"

struct tee self;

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

	if (!output->is_terminal || ioctl(output->fd, TIOCGWINSZ, &size) ||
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
	struct stat status;

	if (output->fd >= 0) {
		epoll_ctl(self.epoll_fd, EPOLL_CTL_DEL, output->fd, NULL);
		close(output->fd);
	}
	output->fd = open_output(fd);
	output->is_terminal = !ioctl(output->fd, TCGETS, &modes);
	output->is_labelled = output->is_blocked = output->partial_slot = 0;
	output->is_file = !fstat(output->fd, &status) && S_ISREG(status.st_mode);
	output->may_block = !output->is_file && output->fd == fd;
	output->staged = ring_at(index);
	output->loss = (void *)(output->staged + 1);
	refresh_window_size(index);
}

/* Other processes write to the same pipe. Only writes of up to PIPE_BUF bytes are atomic. */
static ssize_t write_lines(const struct output *output)
{
	struct pollfd writable = { .fd = output->fd, .events = POLLOUT };
	const char *bytes = bytes_of(output->staged) + output->staged->sent;
	size_t size = (size_t)(output->staged->total - output->staged->sent);

	if (!output->is_file && size > PIPE_BUF) {
		const size_t end = after_last_line(bytes, PIPE_BUF);

		size = end ? end : first_line(bytes, size);
	}
	if (output->may_block && !poll(&writable, 1, 0)) {
		errno = EAGAIN;
		return -1;
	}
	return write(output->fd, bytes, size);
}

/* Remove a partly written line from the end of a file, so that the next line does not join it. */
static void remove_fragment(const struct output *output)
{
	const size_t sent = (size_t)output->staged->sent;
	const off_t size = (off_t)(sent - after_last_line(bytes_of(output->staged), sent));
	struct stat status;

	if (size && output->is_file && !fstat(output->fd, &status) &&
	    status.st_size == lseek(output->fd, 0, SEEK_CUR) &&
	    !ftruncate(output->fd, status.st_size - size))
		lseek(output->fd, 0, SEEK_END);
}

/* Discard and count the staged lines, which cannot be written because of `err`. */
void drop_staged(int index, int err)
{
	struct output *output = &self.outputs[index];
	struct lowsuper_ring *staged = output->staged;

	remove_fragment(output);
	output->loss->lines += count_lines(bytes_of(staged) + staged->sent,
					   (size_t)(staged->total - staged->sent));
	staged->sent = staged->total = 0;
	if (!output->loss->err)
		notify_master(LOWSUPER_TEE_FAILING, index, (uint64_t)err);
	output->loss->err = (uint64_t)err;
}

/* Report the lines that an output has lost: to the master, or else on standard error. */
void report_loss(int index)
{
	struct lowsuper_tee_loss *loss = self.outputs[index].loss;
	const int64_t lines = loss->lines ? (int64_t)loss->lines : 1; /* 0: part of a line */
	struct pollfd log = { .fd = self.outputs[1].fd, .events = POLLOUT };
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
		const ssize_t written = write_lines(output);
		struct epoll_event event = { .events = EPOLLOUT | EPOLLONESHOT,
					     .data.u64 = EVENT_OUTPUT + (uint64_t)index };

		if (written > 0) {
			staged->sent += (uint64_t)written;
			self.has_written = 1;
		} else if (written < 0 && errno == EAGAIN) {
			if (epoll_ctl(self.epoll_fd, EPOLL_CTL_MOD, output->fd, &event))
				epoll_ctl(self.epoll_fd, EPOLL_CTL_ADD, output->fd, &event);
			output->is_blocked = 1;
			return 0;
		} else if (!written || errno != EINTR) {
			drop_staged(index, written ? errno : ENOSPC);
		}
	}
	if (staged->total)
		report_loss(index);
	staged->sent = staged->total = 0;
	output->is_blocked = 0;
	return 1;
}
