/* Messages between the master and the logger. */
#ifndef LOWSUPER_LOGGER_MESSAGES_H
#define LOWSUPER_LOGGER_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * Streams are identified by name, so they persist across masters. A master that connects receives
 * READY, sends ADD for each of its streams, and then sends SETTLED. See logger.c.
 */
enum lowsuper_log_op {
	/* add or update; carries the FIFO and a directory, file or ring; `value` has options */
	LOWSUPER_LOG_ADD = 1,
	LOWSUPER_LOG_SETTLED,
	LOWSUPER_LOG_DROP,		/* remove the stream once it has no writers */
	LOWSUPER_LOG_ROTATE,		/* like REOPEN, waits for the next line boundary */
	LOWSUPER_LOG_REOPEN,
	LOWSUPER_LOG_FOLLOW,		/* notify once when the ring's total differs from `value` */
	LOWSUPER_LOG_READY,		/* `value` is the limit of streams; 0: no options, no RELEASE */
	/* `value` lines were dropped; `err` is 0 once writes succeed */
	LOWSUPER_LOG_LOST,
	LOWSUPER_LOG_FAILED,		/* rotation failed with `err` */
	LOWSUPER_LOG_FULL,		/* there are too many streams */
	LOWSUPER_LOG_NEW_DATA,		/* the ring has new data; `value` is its total */
	LOWSUPER_LOG_DELETED,		/* the file was deleted; output waits briefly for ADD */
	LOWSUPER_LOG_RELEASE,		/* close the stream now, and leave its FIFO */
	LOWSUPER_LOG_SUPERSEDED		/* like DELETED, after the rotation of another master */
};

enum lowsuper_log_option {
	/* While the log's last line is unfinished, the FIFO has the mode bit S_ISVTX. */
	LOWSUPER_LOG_STAMPS = 1,
	LOWSUPER_LOG_UNROTATED = 2	/* ADD carries the open file instead of its directory */
};

enum lowsuper_log_naming {
	LOWSUPER_LOG_NUMBERED,		/* FILE.1 is the newest of `backups` */
	LOWSUPER_LOG_TIME,		/* FILE.UNIXTIME; backups are never removed */
	LOWSUPER_LOG_FIXED		/* one backup, named by `backup` */
};

struct lowsuper_log_msg {
	int32_t op;
	int32_t err;
	uint32_t uid;			/* the daemon's user, who may also own the file */
	uint32_t shared;		/* trust level of the directory; see logfile.h */
	uint32_t naming;
	uint32_t backups;
	uint64_t max_bytes;		/* 0: unlimited */
	int64_t max_age_ns;		/* 0: unlimited */
	uint64_t ring_bytes;		/* 0: log to a file */
	uint64_t value;
	char name[80];			/* LOWSUPER_LOG_NAME_SIZE */
	char file[260];			/* LOWSUPER_NAME_SIZE */
	char backup[260];
};

/* cffi:end */

#endif
