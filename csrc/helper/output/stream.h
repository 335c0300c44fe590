/* One stream of the logger; see stream.c. */
#ifndef LOWSUPER_STREAM_H
#define LOWSUPER_STREAM_H

#include <stddef.h>
#include <stdint.h>

#include "helper/output/fifo.h"
#include "helper/output/writer.h"
#include "protocol/logger_messages.h"
#include "protocol/ring.h"

enum { NEVER, NOW };
enum due { DUE_NOTHING, DUE_ROTATE, DUE_REOPEN };
struct stream {
	struct lowsuper_log_msg config;	/* the ADD message; op is 0 if this entry is free */
	int wanted;			/* the connected master uses this stream */
	int at_eof;			/* the FIFO has no writers */
	struct fifo fifo;
	int dir_fd;			/* -1 unless the log is rotated */
	int next_fd;			/* replaces an unrotated log at DUE_REOPEN, or -1 */
	struct writer file;
	dev_t device;
	ino_t inode;
	int had_links;			/* some FUSE file systems never count links */
	int64_t paused_until;		/* boot_ns() until which the master may replace the file */
	int64_t ignored_rotation;	/* the mark of a file that the master has not replaced */
	int is_mid_line;		/* the current line has its timestamp */
	struct stream *next_mid_line;
	int has_stamped;		/* a timestamp was written since the file was opened */
	enum due due;			/* action to take at the next line boundary */
	uint64_t size, limit;		/* current file size, and size that triggers rotation */
	int64_t created_ns;		/* creation time of the file, CLOCK_REALTIME */
	int64_t extra_age_ns;		/* by which another master's age limit is higher */
	struct lowsuper_ring *ring;
	int is_followed;
};

struct logger {
	int dir_fd, parent_fd, listen_fd, control_fd, timer_fd, epoll_fd;
	const char *name, *socket;
	int64_t armed;			/* expiry time of the timer, or 0 */
	int keep_streams;		/* keep all streams until the master sends SETTLED */
	int is_detached;		/* the first master has disconnected */
	int count;			/* highest stream index ever used, plus one */
	void (*on_rotated)(const struct logger *logger, const struct stream *rotated);
	char *stamped;			/* buffer for lines with timestamps */
};

/* Return CLOCK_REALTIME in nanoseconds. */
int64_t stream_now(void);

/* Return the time at which the file is rotated because of its age, or 0. */
int64_t stream_expiry(const struct stream *stream);

/* Send a message to the master, if connected. The message is dropped if the socket is full. */
void stream_notify(const struct logger *logger, int op, const struct stream *stream, int err,
		   uint64_t value);

/* Open the log file, or change to `next_fd`. After a failure, lines are dropped. */
void stream_reopen(const struct logger *logger, struct stream *stream);

int stream_shares_file(const struct stream *stream, const struct stream *other);

/* Record whether the current line has its timestamp. It must be 0 before a stream is freed. */
void stream_set_mid_line(struct stream *stream, int is_mid_line);

/*
 * Try to resume writing, starting with the number of dropped lines. Call this only at a line
 * boundary. Returns whether the file is writable again.
 */
int stream_resume(const struct logger *logger, struct stream *stream);

/* Copy a limited amount of output. Returns when to call again: NOW, NEVER or a boot_ns() time. */
int64_t stream_drain(const struct logger *logger, struct stream *stream);

#endif
