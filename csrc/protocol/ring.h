/* The ring buffer in which the logger and the tee share output with the master. */
#ifndef LOWSUPER_RING_H
#define LOWSUPER_RING_H

#include <stdint.h>

/* cffi:begin */

/*
 * How the file of a ring begins; at LOWSUPER_RING_HEAD `size` bytes follow, of which the byte n
 * that ever came is at n % size. To read, copy all and then look at `reserved`: what is less than
 * that minus `size` may have been overwritten meanwhile.
 */
struct lowsuper_ring {
	uint64_t size;
	uint64_t reserved;
	uint64_t total;
	uint64_t sent;			/* of the tee: how much of `total` has gone on */
};

/* cffi:end */

#endif
