/* One stream of the logger; see stream.c. */
#ifndef LOWSUPER_STREAM_H
#define LOWSUPER_STREAM_H

#include <stddef.h>
#include <stdint.h>
#include <sys/stat.h>

#include "helper/output/writer.h"
#include "protocol/logger_messages.h"
#include "protocol/ring.h"

enum due { DUE_NOTHING, DUE_ROTATE, DUE_REOPEN };
struct stream {
	struct lowsuper_log_msg config;	/* the ADD message; op is 0 if this entry is free */
	int wanted;			/* the connected master uses this stream */
	int at_eof;			/* the FIFO has no writers */
	int fifo_fd, dir_fd;
	struct writer file;
	enum due due;			/* action to take at the next line boundary */
	uint64_t size, limit;		/* current file size, and size that triggers rotation */
	int64_t created_ns;		/* creation time of the file, CLOCK_REALTIME */
	struct lowsuper_ring *ring;
	int is_followed;
	int pipe_bytes;			/* capacity of the FIFO */
	int busy;			/* the last read filled the buffer, so grow the FIFO */
};

struct logger {
	int dir_fd, parent_fd, listen_fd, control_fd, timer_fd, epoll_fd;
	int pipe_budget;		/* limit for the total capacity of all FIFOs, in bytes */
	const char *name, *socket;
	int64_t armed;			/* expiry time of the timer, or 0 */
	int keep_streams;		/* keep all streams until the master sends SETTLED */
	int is_detached;		/* the first master has disconnected */
	int count;			/* highest stream index ever used, plus one */
	void (*on_rotated)(const struct stat *moved);
};

/* Return CLOCK_REALTIME in nanoseconds. */
int64_t stream_now(void);

/* Send a message to the master, if connected. The message is dropped if the socket is full. */
void stream_notify(const struct logger *logger, int op, const struct stream *stream, int err,
		   uint64_t value);

/* Open or reopen the stream's log file. Returns 0 or an errno value. */
int stream_open(struct stream *stream);

/* Start dropping lines after the error `err`, and notify the master. */
void stream_fail(const struct logger *logger, struct stream *stream, int err);

/*
 * Try to resume writing, starting with the number of dropped lines. Call this only at a line
 * boundary. Returns whether the file is writable again.
 */
int stream_resume(const struct logger *logger, struct stream *stream);

/* Copy a limited amount of the stream's pending output. Returns whether more may remain. */
int stream_drain(const struct logger *logger, struct stream *stream);

#endif
