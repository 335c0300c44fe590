/* Send lines to a syslog daemon or to the journal without ever blocking; see syslog.c. */
#ifndef LOWSUPER_SYSLOG_H
#define LOWSUPER_SYSLOG_H

#include <poll.h>
#include <stddef.h>
#include <stdint.h>

#include "helper/output/receiver.h"

#define JOURNAL_RECORD 49152		/* the default LineMax of journald.conf(5) */
#define SYSLOG_LINE_MAX JOURNAL_RECORD	/* a partial line is held until it has this size */

struct syslog {
	struct receiver receiver;
	const char *tag;
	int is_journal, is_stderr;
	char *queue;			/* unsent lines, from `start` to `end` */
	size_t start, end;
	int is_accepted;		/* the receiver took the last record */
	int err;			/* why the last line was dropped */
	uint64_t lost;			/* dropped lines that have not been reported */
	int64_t lost_at;		/* boot_ns() when the last line was dropped */
};

/* Allocate the queue. Returns 0 or -1. */
int syslog_init(struct syslog *log);

/* Queue lines, or drop them if the queue is full. A partial line counts as a line. */
void syslog_add(struct syslog *log, const char *bytes, size_t size);

/* Send as many queued lines as the receiver takes immediately. */
void syslog_flush(struct syslog *log);

/* Set `event` to what syslog_flush() waits for. Returns a poll(2) timeout for syslog_recover(). */
int syslog_watch(const struct syslog *log, struct pollfd *event);

/* Once the receiver works again, send it the number of lost lines. Returns that number, or 0. */
uint64_t syslog_recover(struct syslog *log);

/* Send the remaining lines, unless the receiver stalls. Returns the number of lost lines. */
uint64_t syslog_finish(struct syslog *log);

#endif
