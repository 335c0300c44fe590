/* Conversion to struct timespec, whose fields may have only 32 bits. */
#ifndef LOWSUPER_TIMESPEC_H
#define LOWSUPER_TIMESPEC_H

#include <stdint.h>
#include <time.h>

/* A time that is too large becomes the largest. Truncated, it would be invalid or in the past. */
static inline struct timespec to_timespec(int64_t ns)
{
	const int64_t seconds = ns / 1000000000;

	if (sizeof(time_t) < sizeof seconds && seconds > INT32_MAX)
		return (struct timespec){ .tv_sec = INT32_MAX };
	return (struct timespec){ .tv_sec = (time_t)seconds, .tv_nsec = (long)(ns % 1000000000) };
}

#endif
