/* Messages between the master and the tee. */
#ifndef LOWSUPER_TEE_MESSAGES_H
#define LOWSUPER_TEE_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * The tee: see tee.c. Its memory is one ring after the other; a daemon has the one of its place.
 * `output` is 0 for the master's standard output, 1 for its standard error.
 */
enum lowsuper_tee_limits {
	LOWSUPER_TEE_RINGS = 2048,	/* the first two are the tee's own */
	LOWSUPER_TEE_BYTES = 65536,	/* of each */
	LOWSUPER_TEE_LABEL = 96
};

enum lowsuper_tee_op {
	LOWSUPER_TEE_ADD = 1,		/* with what a daemon's `output` is to be read from */
	LOWSUPER_TEE_OUTPUT,		/* with another `output` of the master's */
	LOWSUPER_TEE_DROP,		/* free the place once nobody writes any more */
	LOWSUPER_TEE_FOLLOW,		/* say NEWS once when a ring has other than `value` bytes */
	LOWSUPER_TEE_ASK,		/* say ANSWER when all that is written by now has gone on */
	LOWSUPER_TEE_FREE,		/* from here on: to the master */
	LOWSUPER_TEE_NEWS,
	LOWSUPER_TEE_OPEN,		/* a line with a name has no end yet: ASK ends it */
	LOWSUPER_TEE_ANSWER,
	LOWSUPER_TEE_RELABEL,		/* to the tee, as the next: another label for an `output` */
	LOWSUPER_TEE_ENDED,		/* a daemon has; its last line goes on with the ANSWER `value` */
	LOWSUPER_TEE_FAILING,		/* to the master: the output `place` fails with errno `value` */
	LOWSUPER_TEE_RECOVERED		/* the output `place` works again; `value` lines were lost */
};

/*
 * Follows the lowsuper_ring of each output, so that the count survives the death of the tee and a
 * re-exec of the master. The tee of an earlier release leaves it zero.
 */
struct lowsuper_tee_loss {
	uint64_t lines;			/* dropped and not yet reported */
	uint64_t err;			/* of the last write, or 0 */
};

struct lowsuper_tee_msg {
	int32_t op;
	int32_t place;
	int32_t output;
	int32_t pad;
	uint64_t value;			/* of ADD and RELABEL: the columns that the label takes */
	char label[96];			/* LOWSUPER_TEE_LABEL: before each line; none where empty */
};

/* cffi:end */

#endif
