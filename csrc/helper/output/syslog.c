/*
 * Turn lines into records of RFC 3164 or of the journal's native protocol.
 *
 * Lines wait in a queue while the receiver is slow, and are dropped when the queue is full or there
 * is no receiver. The daemon's text always comes last in a record, with its control characters
 * escaped, so it can neither start another record nor set a field.
 *
 * Records keep their order only within a stream. A host name is resolved again after an error.
 * After the daemon's exit, the receiver has 30 seconds, but must not pause for a second.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/utsname.h>
#include <time.h>

#include "helper/helper.h"
#include "helper/output/syslog.h"
#include "helper/output/text.h"

#define QUEUE_SIZE (8 << 20)
#define QUEUE_KEPT 65536	/* stays allocated while the queue is empty */
#define SYSLOG_RECORD 8000	/* rsyslog truncates a message after 8096 bytes */
#define RECOVERY_MS 1000	/* without a loss, before the count is reported */
#define STALL_MS 1000		/* at end of file, for the receiver to make progress */
#define FINISH_NS 30000000000
#define FACILITY_DAEMON 3

enum severity { SEVERITY_ERR = 3, SEVERITY_WARNING = 4, SEVERITY_INFO = 6 };

int syslog_init(struct syslog *log)
{
	log->queue = map_buffer(QUEUE_SIZE);
	return log->queue ? 0 : -1;
}

static char *put_syslog_header(char *to, const struct syslog *log, enum severity severity)
{
	static const char months[] = "JanFebMarAprMayJunJulAugSepOctNovDec";
	const time_t now = time(NULL);
	struct utsname host;
	struct tm fields;

	localtime_r(&now, &fields);
	to = put_digits(stpcpy(to, "<"), FACILITY_DAEMON * 8 + (int)severity, 2, '>');
	to = stpcpy(mempcpy(to, months + 3 * fields.tm_mon, 3), " ");
	to = put_digits(to, fields.tm_mday, 2, ' ');
	if (fields.tm_mday < 10)
		to[-3] = ' ';
	to = put_digits(to, fields.tm_hour, 2, ':');
	to = put_digits(to, fields.tm_min, 2, ':');
	to = put_digits(to, fields.tm_sec, 2, ' ');
	if (*log->receiver.port && !uname(&host))
		to = stpcpy(stpcpy(to, host.nodename), " ");
	return stpcpy(stpcpy(to, log->tag), ": ");
}

static char *put_journal_header(char *to, const struct syslog *log, enum severity severity)
{
	to = put_digits(stpcpy(to, "PRIORITY="), (int)severity, 1, '\n');
	to = put_digits(stpcpy(to, "SYSLOG_FACILITY="), FACILITY_DAEMON, 1, '\n');
	return stpcpy(stpcpy(stpcpy(to, "SYSLOG_IDENTIFIER="), log->tag), "\nMESSAGE=");
}

/* Send one record with as much of a line as fits. Returns the bytes consumed, or -errno. */
static ssize_t send_record(struct syslog *log, enum severity severity, const char *line)
{
	char record[JOURNAL_RECORD + 32];
	const char *const limit = record + (log->is_journal ? JOURNAL_RECORD : SYSLOG_RECORD);
	char *to = (log->is_journal ? put_journal_header : put_syslog_header)(record, log, severity);
	const unsigned char *from = (const unsigned char *)line;
	int err;

	/* A few more bytes complete a UTF-8 character. */
	for (; *from != '\n' && to < limit + ((*from & 0xc0) == 0x80 ? 3 : 0); from++) {
		if (*from >= ' ' || *from == '\t') {
			*to++ = (char)*from;
		} else if (*from != '\r' || from[1] != '\n') {
			to = stpcpy(to, "#0"); /* octal, as rsyslog does */
			*to++ = (char)('0' + *from / 8);
			*to++ = (char)('0' + *from % 8);
		}
	}
	*to = '\n';
	err = receiver_send(&log->receiver, record, (size_t)(to - record), log->is_journal);
	log->is_accepted = !err;
	return err ? -err : (const char *)from - line + (*from == '\n');
}

static void drop(struct syslog *log, uint64_t lines, int err)
{
	log->lost += lines;
	log->err = err;
	log->lost_at = boot_ns();
}

static void drop_queue(struct syslog *log, int err)
{
	drop(log, count_lines(log->queue + log->start, log->end - log->start), err);
	log->start = log->end;
}

void syslog_add(struct syslog *log, const char *bytes, size_t size)
{
	const int is_partial = bytes[size - 1] != '\n';

	if (log->start >= QUEUE_SIZE / 4) {
		memmove(log->queue, log->queue + log->start, log->end - log->start);
		log->end -= log->start;
		log->start = 0;
	}
	if (size >= QUEUE_SIZE - log->end) {
		drop(log, count_lines(bytes, size) + (uint64_t)is_partial, ENOBUFS);
		return;
	}
	memcpy(log->queue + log->end, bytes, size);
	log->end += size;
	if (is_partial)
		log->queue[log->end++] = '\n';
}

void syslog_flush(struct syslog *log)
{
	while (log->start < log->end) {
		const ssize_t sent = send_record(log, log->is_stderr ? SEVERITY_ERR : SEVERITY_INFO,
						 log->queue + log->start);

		if (sent == -EAGAIN)
			return;
		if (sent < 0)
			drop_queue(log, (int)-sent);
		else
			log->start += (size_t)sent;
	}
	if (log->end > QUEUE_KEPT)
		madvise(log->queue + QUEUE_KEPT, QUEUE_SIZE - QUEUE_KEPT, MADV_DONTNEED);
	log->start = log->end = 0;
}

int syslog_watch(const struct syslog *log, struct pollfd *event)
{
	*event = log->end ? receiver_event(&log->receiver) : (struct pollfd){ .fd = -1 };
	return log->lost && log->is_accepted ? RECOVERY_MS : -1;
}

static int announce_loss(struct syslog *log)
{
	char line[64];

	join_text(line, "lowsuper: lines dropped: ", "", (int64_t)log->lost);
	join_text(line, line, "\n", -1);
	return send_record(log, SEVERITY_WARNING, line) > 0;
}

/* The delay keeps a receiver that works intermittently from causing a message for each line. */
uint64_t syslog_recover(struct syslog *log)
{
	const uint64_t lost = log->lost;

	if (!lost || !log->is_accepted || boot_ns() - log->lost_at < RECOVERY_MS * 1000000)
		return 0;
	announce_loss(log);
	log->lost = 0;
	return lost;
}

uint64_t syslog_finish(struct syslog *log)
{
	const int64_t deadline = boot_ns() + FINISH_NS;
	struct pollfd event;

	for (syslog_flush(log); log->end; syslog_flush(log)) {
		syslog_watch(log, &event);
		if (!poll(&event, 1, STALL_MS) || boot_ns() > deadline)
			drop_queue(log, ETIMEDOUT);
	}
	if (log->lost)
		announce_loss(log);
	return log->lost;
}
