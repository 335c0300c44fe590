/* The ring buffer in which the logger and the tee share output with the master. */
#ifndef LOWSUPER_RING_H
#define LOWSUPER_RING_H

#include <stdint.h>

/* cffi:begin */

/*
 * The header of a ring buffer. `size` bytes of data follow at offset LOWSUPER_RING_HEAD, and byte n
 * of the stream is stored at n % size. A reader copies the data and then reads `reserved`: bytes
 * before stream offset `reserved - size` may have been overwritten during the copy.
 */
struct lowsuper_ring {
	uint64_t size;
	uint64_t reserved;
	uint64_t total;
	uint64_t sent;			/* tee only: bytes forwarded to the output */
};

/* cffi:end */

#endif
