/*
 * Allocate objects of one size. The variables of malloc(3) would cost every role of the helper
 * another page; see LARGE_VARIABLE.
 */
#ifndef LOWSUPER_FORWARDER_POOL_H
#define LOWSUPER_FORWARDER_POOL_H

#include <stddef.h>

struct pool {
	size_t size;	/* of an object: at least that of a pointer, and at most a page */
	void *unused;	/* a list, linked through the start of each object */
};

/* Return a zeroed object, or NULL if there is no memory. */
void *pool_take(struct pool *pool);

/* Keep an object for reuse. */
void pool_return(struct pool *pool, void *object);

#endif
