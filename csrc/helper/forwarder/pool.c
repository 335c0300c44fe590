/* A free list that grows by one page at a time. */
#define _GNU_SOURCE
#include <string.h>
#include <unistd.h>

#include "helper/forwarder/pool.h"
#include "helper/helper.h"

static void grow(struct pool *pool)
{
	const size_t page_size = (size_t)getpagesize();
	char *const page = map_buffer(page_size);

	for (size_t offset = 0; page && offset + pool->size <= page_size; offset += pool->size)
		pool_return(pool, page + offset);
}

void *pool_take(struct pool *pool)
{
	void *object;

	if (!pool->unused)
		grow(pool);
	object = pool->unused;
	if (!object)
		return NULL;
	memcpy(&pool->unused, object, sizeof pool->unused);
	return memset(object, 0, pool->size);
}

void pool_return(struct pool *pool, void *object)
{
	memcpy(object, &pool->unused, sizeof pool->unused);
	pool->unused = object;
}
