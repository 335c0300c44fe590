/*
 * Output stays in its FIFO until it is in the log; see tee(2). A killed logger therefore loses
 * nothing, a partial line needs no buffer, and an empty FIFO shows that the log is complete.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <poll.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <unistd.h>

#include "helper/helper.h"
#include "helper/output/fifo.h"
#include "helper/output/text.h"
#include "helper/output/writer.h"

#define PEEK_SIZE (1 << 17)

static char *buffer;
static int copy_fds[2], copy_capacity, null_fd, budget;

static void open_copy_pipe(void)
{
	if (pipe2(copy_fds, O_CLOEXEC | O_NONBLOCK))
		_exit(127);
	fcntl(copy_fds[0], F_SETPIPE_SZ, FIFO_SIZE_MAX);
	copy_capacity = fcntl(copy_fds[0], F_GETPIPE_SZ);
}

int fifo_init(void)
{
	open_copy_pipe();
	buffer = map_buffer(FIFO_SIZE_MAX);
	null_fd = open("/dev/null", O_WRONLY | O_CLOEXEC);
	budget = pipe_budget() - copy_capacity;
	return buffer ? 0 : -1;
}

void fifo_open(struct fifo *fifo, int fd)
{
	if (fifo->fd >= 0)
		close(fifo->fd);
	fifo->fd = fd;
	if (fd >= 0)
		fifo->capacity = fcntl(fd, F_GETPIPE_SZ);
	else
		budget += fifo->charged;
}

/* Once a user exceeds pipe-user-pages-soft, all of that user's new pipes are small. See pipe(7). */
void fifo_resize(struct fifo *fifo, int bytes, int least)
{
	while (bytes > budget + fifo->charged && bytes > least)
		bytes = MAX(bytes / 4, least);
	if (bytes != fifo->capacity && (bytes = fcntl(fifo->fd, F_SETPIPE_SZ, bytes)) > 0)
		fifo->capacity = bytes;
	budget += fifo->charged - fifo->capacity;
	fifo->charged = fifo->capacity;
}

/* Nothing may stay in the pipe, or it would reach another log. Packet mode makes reads short. */
static ssize_t copy(const struct fifo *fifo, size_t limit)
{
	const ssize_t size = tee(fifo->fd, copy_fds[1], limit, SPLICE_F_NONBLOCK);

	for (ssize_t done = 0, part; done < size; done += part)
		if ((part = read(copy_fds[0], buffer + done, (size_t)(size - done))) <= 0) {
			close(copy_fds[0]);
			close(copy_fds[1]);
			open_copy_pipe();
			return -1;
		}
	return size;
}

ssize_t fifo_peek(struct fifo *fifo, const char **bytes, int may_hold)
{
	struct pollfd hangup = { .fd = fifo->fd };
	const int64_t held_until = fifo->held_until;
	const int capacity = fifo->capacity;
	ssize_t size = copy(fifo, PEEK_SIZE);
	size_t whole = after_last_line(buffer, (size_t)MAX(size, 0));

	if (size > 0 && !whole && may_hold) {
		/* In this order, so that the copy includes the last write of a daemon that exits. */
		may_hold = !poll(&hangup, 1, 0) && (!held_until || boot_ns() < held_until);
		size = copy(fifo, FIFO_SIZE_MAX);
		whole = after_last_line(buffer, (size_t)MAX(size, 0));
	}
	*bytes = buffer;
	fifo->held_until = 0;
	if (size >= capacity / 2 && capacity < FIFO_SIZE_MAX)
		fifo_resize(fifo, MIN(4 * capacity, FIFO_SIZE_MAX), capacity);
	if (whole)
		return (ssize_t)whole;
	/* The first page of a full pipe can be almost empty. */
	if (size <= 0 || !may_hold || size > MIN(fifo->capacity, copy_capacity) - getpagesize())
		return size;
	fifo->held_until = held_until && capacity == fifo->capacity ? held_until : boot_ns() + HOLD_NS;
	return -1;
}

void fifo_mark(const struct fifo *fifo, int is_mid_line)
{
	struct stat status;

	if (!fstat(fifo->fd, &status) && !!(status.st_mode & S_ISVTX) != is_mid_line)
		fchmod(fifo->fd, (status.st_mode & 07777) ^ S_ISVTX);
}

void fifo_consume(struct fifo *fifo, size_t size)
{
	const ssize_t moved = splice(fifo->fd, NULL, null_fd, NULL, size, SPLICE_F_NONBLOCK);

	if (moved < (ssize_t)size) /* /dev/null may be missing */
		(void)!read(fifo->fd, buffer, size - (size_t)MAX(moved, 0));
}
