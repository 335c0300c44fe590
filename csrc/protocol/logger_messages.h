/* Messages between the master and the logger. */
#ifndef LOWSUPER_LOGGER_MESSAGES_H
#define LOWSUPER_LOGGER_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * The log process: see logger.c. Streams are known by their names, whoever the master is. A master
 * that connects is told READY, adds what it has, and then says SETTLED.
 */
enum lowsuper_log_op {
	LOWSUPER_LOG_ADD = 1,		/* or change; with the FIFO, and the directory or the ring */
	LOWSUPER_LOG_SETTLED,
	LOWSUPER_LOG_DROP,		/* forget it once nobody writes any more */
	LOWSUPER_LOG_ROTATE,		/* at the next line end, as REOPEN */
	LOWSUPER_LOG_REOPEN,
	LOWSUPER_LOG_FOLLOW,		/* say NEWS once when a ring has other than `value` bytes */
	LOWSUPER_LOG_READY,
	LOWSUPER_LOG_LOST,		/* `value` lines were dropped; `err` is 0 once writes succeed */
	LOWSUPER_LOG_FAILED,		/* to rotate: `err` */
	LOWSUPER_LOG_FULL,		/* there are too many streams */
	LOWSUPER_LOG_NEWS		/* `value`: bytes that ever came into the ring */
};

enum lowsuper_log_naming {
	LOWSUPER_LOG_NUMBERED,		/* FILE.1 is the newest of `backups` */
	LOWSUPER_LOG_TIME,		/* FILE.UNIXTIME; none is ever removed */
	LOWSUPER_LOG_FIXED		/* `backup` */
};

struct lowsuper_log_msg {
	int32_t op;
	int32_t err;
	uint32_t uid;			/* whose files are taken as well as ours */
	uint32_t shared;		/* the directory is: see logfile.c */
	uint32_t naming;
	uint32_t backups;
	uint64_t max_bytes;		/* 0: any */
	int64_t max_age_ns;		/* 0: any */
	uint64_t ring_bytes;		/* 0: a file */
	uint64_t value;
	char name[80];			/* LOWSUPER_LOG_NAME_SIZE */
	char file[260];			/* LOWSUPER_NAME_SIZE */
	char backup[260];
};

/* cffi:end */

#endif
