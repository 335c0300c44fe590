/*
 * The logger process copies daemon output from FIFOs to rotated files or ring buffers (stream.c).
 * It outlives the master, and the next master reconnects to it. It receives every directory as a
 * descriptor and resolves no paths.
 *
 * The logger holds a flock on its directory; see log/logger.py. It removes that directory and
 * exits when no master is connected and no FIFO has a writer.
 *
 * In the plan, fds[0] is the locked FIFO directory, fds[1] its parent and fds[2] a listening
 * socket. programs[0] is the name of the directory and programs[1] the name of the socket.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/capability.h>
#include <signal.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

#include "helper/helper.h"
#include "helper/output/stream.h"
#include "helper/output/text.h"
#include "protocol/constants.h"
#include "protocol/logger_messages.h"
#include "protocol/plan.h"
#include "protocol/ring.h"

#define STREAMS_MAX 1024
#define PIPE_SIZE_MIN (1 << 14)
#define PIPE_SIZE_MAX (1 << 20)
#define RETRY_MS 1000

enum source { SOURCE_CONTROL = STREAMS_MAX, SOURCE_LISTEN, SOURCE_TIMER };

static struct stream streams[STREAMS_MAX] LARGE_VARIABLE;
static uint8_t ready[STREAMS_MAX] LARGE_VARIABLE;

/* Streams. */

/* Make every stream that writes to a rotated file reopen it at its next line end. */
static void reopen_all(const struct stat *moved)
{
	for (int i = 0; i < STREAMS_MAX; i++) {
		struct stat status;

		if (!streams[i].config.op || streams[i].file.fd < 0 ||
		    fstat(streams[i].file.fd, &status) || status.st_ino != moved->st_ino ||
		    status.st_dev != moved->st_dev)
			continue;
		streams[i].due = DUE_REOPEN;
		ready[i] = 1;
	}
}

/*
 * Resize a stream's FIFO to `bytes`, or less if the budget requires it. Once a user exceeds
 * pipe-user-pages-soft, all of that user's new pipes are small, so the logger uses at most half of
 * that quota. See pipe(7).
 */
static void resize_pipe(const struct logger *logger, struct stream *stream, int bytes)
{
	int64_t available = logger->pipe_budget;
	int size;

	for (int i = 0; i < logger->count; i++)
		if (streams[i].config.op && &streams[i] != stream)
			available -= streams[i].pipe_bytes;
	while (bytes > available && bytes > PIPE_SIZE_MIN)
		bytes /= 4;
	/* On failure the old size remains. EBUSY: the pipe holds more data than the new size. */
	size = fcntl(stream->fifo_fd, F_SETPIPE_SZ, bytes);
	stream->pipe_bytes = size > 0 ? size : fcntl(stream->fifo_fd, F_GETPIPE_SZ);
	stream->busy = 0;
}

static void unlink_files(const struct logger *logger, struct stream *stream)
{
	char name[LOWSUPER_LOG_NAME_SIZE + 8];

	/* An updated stream keeps these files, so remove them only when the stream is freed. */
	join_text(name, stream->config.name, ".fifo", -1);
	unlinkat(logger->dir_fd, name, 0);
	join_text(name, stream->config.name, ".ring", -1);
	unlinkat(logger->dir_fd, name, 0);
}

static void close_stream(struct stream *stream)
{
	if (stream->fifo_fd >= 0)
		close(stream->fifo_fd);
	if (stream->dir_fd >= 0)
		close(stream->dir_fd);
	if (stream->file.fd >= 0)
		close(stream->file.fd);
	if (stream->ring)
		munmap(stream->ring, LOWSUPER_RING_HEAD + stream->config.ring_bytes);
	*stream = (struct stream){ .fifo_fd = -1, .dir_fd = -1, .file.fd = -1 };
}

/* Record dropped lines in the file or, if it still cannot be written, report them to the master. */
static void report_loss(const struct logger *logger, struct stream *stream)
{
	if (stream->file.err && (stream->file.torn || !stream_resume(logger, stream)))
		stream_notify(logger, LOWSUPER_LOG_LOST, stream, stream->file.err,
			      stream->file.lost + (uint64_t)stream->file.torn);
}

static void free_if_done(const struct logger *logger, struct stream *stream)
{
	if (!stream->config.op || stream->wanted || !stream->at_eof)
		return;
	stream->file.lost = writer_take_lost(&stream->file);
	report_loss(logger, stream);
	unlink_files(logger, stream);
	close_stream(stream);
}

static struct stream *find_stream(struct logger *logger, const char *name)
{
	for (int i = 0; i < logger->count; i++)
		if (streams[i].config.op && !strcmp(streams[i].config.name, name))
			return &streams[i];
	return NULL;
}

static struct stream *alloc_stream(struct logger *logger)
{
	for (int i = 0; i < STREAMS_MAX; i++)
		if (!streams[i].config.op) {
			if (i >= logger->count)
				logger->count = i + 1;
			streams[i] =
				(struct stream){ .fifo_fd = -1, .dir_fd = -1, .file.fd = -1 };
			return &streams[i];
		}
	return NULL;
}

/* Arm the timer for the next age-based rotation. A change of the clock also wakes the logger. */
static void update_timer(struct logger *logger)
{
	struct itimerspec spec = { .it_value = { 0 } };
	int64_t first = 0;

	for (int i = 0; i < logger->count; i++) {
		const struct stream *stream = &streams[i];
		const int64_t end = stream->created_ns + stream->config.max_age_ns;

		if (stream->config.op && stream->config.max_age_ns && stream->size &&
		    !stream->due && (!first || end < first))
			first = end > 0 ? end : 1;
	}
	if (first == logger->armed)
		return;
	logger->armed = first;
	spec.it_value.tv_sec = first / 1000000000;
	spec.it_value.tv_nsec = first % 1000000000;
	timerfd_settime(logger->timer_fd, TFD_TIMER_ABSTIME | TFD_TIMER_CANCEL_ON_SET, &spec, NULL);
}

static void on_age_timer(struct logger *logger)
{
	const int64_t now = stream_now();
	uint64_t count;

	if (read(logger->timer_fd, &count, sizeof count) < 0 && errno == EAGAIN)
		return;
	logger->armed = 0;
	for (int i = 0; i < logger->count; i++) {
		struct stream *stream = &streams[i];

		if (stream->config.op && stream->config.max_age_ns && stream->size &&
		    now - stream->created_ns >= stream->config.max_age_ns) {
			stream->due = DUE_ROTATE;
			ready[i] = 1;
		}
	}
}

/* Add or update a stream. fds[0] is the FIFO; fds[1] is the log directory or the ring's file. */
static void add_stream(struct logger *logger, const struct lowsuper_log_msg *message,
		       const int *fds)
{
	struct stream *stream = find_stream(logger, message->name);
	struct epoll_event event = { .events = EPOLLIN | EPOLLET };
	struct stream before = { .wanted = 0 };
	int err = 0, passes = 0;

	if (!stream)
		stream = alloc_stream(logger);
	if (!stream || fds[0] < 0 || fds[1] < 0) {
		stream_notify(logger, LOWSUPER_LOG_FULL, NULL, ENOSPC, 0);
		for (int i = 0; i < 2; i++)
			if (fds[i] >= 0)
				close(fds[i]);
		return;
	}
	if (stream->config.op) {
		/* Write the pending output to the old destination first. */
		while (passes++ < 4 && stream_drain(logger, stream))
			;
		before = *stream;
		close_stream(stream);
	}
	stream->config = *message;
	stream->wanted = 1;
	stream->fifo_fd = fds[0];
	if (logger->is_detached)
		continue_on_input(stream->fifo_fd);
	resize_pipe(logger, stream, PIPE_SIZE_MAX / 4);
	if (message->ring_bytes) {
		void *mapping = mmap(NULL, LOWSUPER_RING_HEAD + message->ring_bytes,
				     PROT_READ | PROT_WRITE, MAP_SHARED, fds[1], 0);

		close(fds[1]);
		if (mapping == MAP_FAILED) {
			stream_notify(logger, LOWSUPER_LOG_FAILED, stream, errno, 0);
			close_stream(stream);
			return;
		}
		stream->ring = mapping;
		if (stream->ring->size != message->ring_bytes)
			*stream->ring = (struct lowsuper_ring){ .size = message->ring_bytes };
	} else {
		stream->dir_fd = fds[1];
		err = stream_open(stream);
		if (err)
			stream_fail(logger, stream, err);
		else if (before.file.lost || before.file.torn)
			stream->file.err = before.file.err;
		stream->due = before.due == DUE_ROTATE ? DUE_ROTATE : DUE_NOTHING;
		stream->file.lost = before.file.lost;
		stream->file.torn = before.file.torn;
	}
	event.data.u64 = (uint64_t)(stream - streams);
	epoll_ctl(logger->epoll_fd, EPOLL_CTL_ADD, stream->fifo_fd, &event);
	ready[stream - streams] = 1;
}

static void handle_message(struct logger *logger, const struct lowsuper_log_msg *message,
			   const int *fds)
{
	struct stream *stream =
		message->op == LOWSUPER_LOG_ADD ? NULL : find_stream(logger, message->name);

	switch (message->op) {
	case LOWSUPER_LOG_ADD:
		add_stream(logger, message, fds);
		return;
	case LOWSUPER_LOG_SETTLED:
		/* Streams that this master has not added are left over from the previous one. */
		logger->keep_streams = 0;
		for (int i = 0; i < logger->count; i++)
			ready[i] = streams[i].config.op != 0;
		break;
	case LOWSUPER_LOG_DROP:
		if (stream)
			stream->wanted = 0;
		break;
	case LOWSUPER_LOG_ROTATE:
	case LOWSUPER_LOG_REOPEN:
		if (stream && !stream->ring)
			stream->due = message->op == LOWSUPER_LOG_ROTATE ? DUE_ROTATE : DUE_REOPEN;
		break;
	case LOWSUPER_LOG_FOLLOW:
		if (stream && stream->ring && stream->ring->total != message->value)
			stream_notify(logger, LOWSUPER_LOG_NEW_DATA, stream, 0, stream->ring->total);
		else if (stream && stream->ring)
			stream->is_followed = 1;
		break;
	default:
		break;
	}
	if (stream)
		ready[stream - streams] = 1;
	for (int i = 0; i < 2; i++)
		if (fds[i] >= 0)
			close(fds[i]);
}

/* Communication with the master. */

/* An exiting master shuts down its side of the socket, and reads until this side is closed. */
static void on_master_exit(struct logger *logger)
{
	/* A later master is not the parent, so it cannot notice that the logger was stopped. */
	logger->is_detached = 1;
	continue_on_input(logger->listen_fd);
	for (int i = 0; i < logger->count; i++)
		if (streams[i].config.op) {
			continue_on_input(streams[i].fifo_fd);
			stream_drain(logger, &streams[i]);
			report_loss(logger, &streams[i]);
		}
	close(logger->control_fd);
	logger->control_fd = -1;
	logger->keep_streams = 0;
	for (int i = 0; i < logger->count; i++) {
		streams[i].wanted = streams[i].is_followed = 0;
		ready[i] = streams[i].config.op != 0;
	}
}

/* Receive a message and up to two descriptors. Returns its size, 0 at end of file, or -EAGAIN. */
static ssize_t receive(const struct logger *logger, struct lowsuper_log_msg *message, int *fds)
{
	union {
		struct cmsghdr align;
		char space[CMSG_SPACE(2 * sizeof(int))];
	} control;
	struct iovec part = { .iov_base = message, .iov_len = sizeof *message };
	struct msghdr header = { .msg_iov = &part,
				 .msg_iovlen = 1,
				 .msg_control = &control,
				 .msg_controllen = sizeof control };
	const ssize_t size = recvmsg(logger->control_fd, &header, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
	struct cmsghdr *item;

	fds[0] = fds[1] = -1;
	/* ECONNRESET: the master closed with messages unread. Its own may still be queued. */
	if (size < 0)
		return errno == EAGAIN || errno == ECONNRESET ? -EAGAIN : 0;
	item = CMSG_FIRSTHDR(&header);
	if (item && item->cmsg_level == SOL_SOCKET && item->cmsg_type == SCM_RIGHTS)
		memcpy(fds, CMSG_DATA(item), item->cmsg_len - CMSG_LEN(0));
	return size;
}

static void read_control(struct logger *logger)
{
	struct lowsuper_log_msg message;
	int fds[2];
	ssize_t size;

	while ((size = receive(logger, &message, fds)) == sizeof message) {
		/* The master is trusted, but a truncated name may lack its NUL byte. */
		message.name[sizeof message.name - 1] = message.file[sizeof message.file - 1] =
			message.backup[sizeof message.backup - 1] = '\0';
		handle_message(logger, &message, fds);
	}
	if (size != -EAGAIN)
		on_master_exit(logger);
}

static void attach_master(struct logger *logger, int fd)
{
	struct epoll_event event = { .events = EPOLLIN, .data.u64 = SOURCE_CONTROL };

	logger->control_fd = fd;
	logger->keep_streams = 1;
	epoll_ctl(logger->epoll_fd, EPOLL_CTL_ADD, fd, &event);
	stream_notify(logger, LOWSUPER_LOG_READY, NULL, 0, 0);
}

/* Accept a new master. The directory is private, but check SO_PEERCRED as a second defence. */
static void accept_master(struct logger *logger)
{
	const int fd = accept4(logger->listen_fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);
	uid_t real, effective, saved;
	struct ucred peer;
	socklen_t size = sizeof peer;

	if (fd < 0)
		return;
	if (logger->control_fd >= 0)
		read_control(logger); /* the previous master may have just exited */
	if (logger->control_fd >= 0 || getresuid(&real, &effective, &saved) ||
	    getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) ||
	    (peer.uid && peer.uid != effective)) {
		close(fd);
		return;
	}
	continue_on_input(fd);
	attach_master(logger, fd);
}

/* Setup and main loop. */

static void set_up(struct task *task, struct logger *logger)
{
	struct epoll_event event = { .events = EPOLLIN };
	int fds[] = { task->head.channel_fd, logger->dir_fd, logger->parent_fd, logger->listen_fd };
	int fd;

	prctl(PR_SET_NAME, "lowsuper-logger", 0, 0, 0);
	if (setsid() < 0 || chdir("/"))
		task_fail(task, LOWSUPER_STEP_SETSID, errno, 0);
	fd = open("/proc/self/oom_score_adj", O_WRONLY | O_CLOEXEC);
	if (fd >= 0 && write(fd, "-900", 4) < 0)
		errno = 0; /* best effort; requires CAP_SYS_RESOURCE */
	/* Close standard error too, so that its reader gets end of file when the master exits. */
	close_fds_except(fds, sizeof fds / sizeof *fds);
	/* These are needed to create, rename, chmod and chown files in other users' directories. */
	drop_capabilities(1u << CAP_DAC_OVERRIDE | 1u << CAP_FOWNER | 1u << CAP_CHOWN);
	logger->timer_fd = timerfd_create(CLOCK_REALTIME, TFD_CLOEXEC | TFD_NONBLOCK);
	logger->epoll_fd = epoll_create1(EPOLL_CLOEXEC);
	logger->pipe_budget = pipe_budget();
	if (logger->epoll_fd < 0 || logger->timer_fd < 0)
		_exit(127);
	event.data.u64 = SOURCE_LISTEN;
	epoll_ctl(logger->epoll_fd, EPOLL_CTL_ADD, logger->listen_fd, &event);
	event.data.u64 = SOURCE_TIMER;
	epoll_ctl(logger->epoll_fd, EPOLL_CTL_ADD, logger->timer_fd, &event);
}

static int has_streams(const struct logger *logger)
{
	for (int i = 0; i < logger->count; i++)
		if (streams[i].config.op)
			return 1;
	return 0;
}

/* Drain the ready streams. Returns the next epoll timeout in milliseconds, or -1. */
static int drain_ready(struct logger *logger)
{
	int timeout = -1;

	for (int i = 0; i < logger->count; i++) {
		struct stream *stream = &streams[i];

		if (ready[i]) {
			ready[i] = stream->config.op && stream_drain(logger, stream);
			if (stream->busy && stream->pipe_bytes < PIPE_SIZE_MAX)
				resize_pipe(logger, stream, stream->pipe_bytes * 4);
			if (!logger->keep_streams)
				free_if_done(logger, stream);
		}
		if (ready[i])
			timeout = 0;
		else if (stream->file.err && !stream->file.torn && timeout < 0)
			timeout = RETRY_MS;
	}
	update_timer(logger);
	return timeout;
}

static void retry_failed(const struct logger *logger)
{
	for (int i = 0; i < logger->count; i++)
		if (streams[i].config.op && streams[i].file.err && !streams[i].file.torn)
			stream_resume(logger, &streams[i]);
}

void logger_run(struct task *task)
{
	static struct logger logger = { .control_fd = -1, .on_rotated = reopen_all };
	struct epoll_event events[64];
	int timeout = -1;

	if (task->plan->fds != 3 || task->plan->programs != 2)
		task_fail(task, LOWSUPER_STEP_PLAN, EINVAL, 6);
	logger.dir_fd = task->fds[0].fd;
	logger.parent_fd = task->fds[1].fd;
	logger.listen_fd = task->fds[2].fd;
	logger.name = task->programs[0];
	logger.socket = task->programs[1];
	set_up(task, &logger);
	attach_master(&logger, task->head.channel_fd);

	while (logger.control_fd >= 0 || has_streams(&logger)) {
		const int count = epoll_wait(logger.epoll_fd, events, 64, timeout);

		for (int i = 0; i < count; i++) {
			const uint64_t source = events[i].data.u64;

			if (source == SOURCE_CONTROL && logger.control_fd >= 0)
				read_control(&logger);
			else if (source == SOURCE_LISTEN)
				accept_master(&logger);
			else if (source == SOURCE_TIMER)
				on_age_timer(&logger);
			else if (source < STREAMS_MAX)
				ready[source] = 1;
		}
		if (!count)
			retry_failed(&logger);
		timeout = drain_ready(&logger);
	}
	/* A master that connects from now on can take the lock as soon as this process exits. */
	unlinkat(logger.dir_fd, logger.socket, 0);
	unlinkat(logger.parent_fd, logger.name, AT_REMOVEDIR);
	_exit(0);
}
