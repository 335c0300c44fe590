/* Start each line with an RFC 3339 time. UTC makes the order of the text the order of the times. */
#define _GNU_SOURCE
#include <stdint.h>
#include <string.h>
#include <time.h>

#include "helper/output/stamp.h"
#include "helper/output/text.h"

#define WORD sizeof(uint64_t)
#define EACH_BYTE(value) (UINT64_MAX / 255 * (value))

static void format_now(char *to)
{
	struct timespec now;
	struct tm fields;

	clock_gettime(CLOCK_REALTIME, &now);
	gmtime_r(&now.tv_sec, &fields);
	to = put_digits(to, fields.tm_year + 1900, 4, '-');
	to = put_digits(to, fields.tm_mon + 1, 2, '-');
	to = put_digits(to, fields.tm_mday, 2, 'T');
	to = put_digits(to, fields.tm_hour, 2, ':');
	to = put_digits(to, fields.tm_min, 2, ':');
	to = put_digits(to, fields.tm_sec, 2, '.');
	to = put_digits(to, (int)(now.tv_nsec / 1000000), 3, 'Z');
	*to = ' ';
}

/* Copy one line and return its size. For short lines, memchr() and memcpy() are much slower. */
static size_t copy_line(char *to, const char *bytes, size_t size)
{
	size_t done = 0;

#ifdef __SSE2__
	for (char block __attribute__((vector_size(16))); done + 16 <= size; done += 16) {
		unsigned newlines;

		memcpy(&block, bytes + done, 16);
		memcpy(to + done, &block, 16);
		newlines = (unsigned)__builtin_ia32_pmovmskb128((__typeof__(block))(block == '\n'));
		if (newlines)
			return done + (size_t)__builtin_ctz(newlines) + 1;
	}
#endif
	for (; done + WORD <= size; done += WORD) {
		uint64_t word;

		memcpy(&word, bytes + done, WORD);
		memcpy(to + done, &word, WORD);
		word ^= EACH_BYTE('\n');
		if ((word - EACH_BYTE(1)) & ~word & EACH_BYTE(128))
			break; /* one of the bytes is now zero */
	}
	for (; done < size; done++)
		if ((to[done] = bytes[done]) == '\n')
			return done + 1;
	return size;
}

size_t stamp_lines(char *to, const char **bytes, const char *end, int *is_mid_line)
{
	char stamp[4 * WORD] = "";
	size_t size = 0;

	format_now(stamp);
	while (*bytes < end && size < STAMP_BATCH) {
		size_t line;

		if (!*is_mid_line) {
			for (size_t i = 0; i < sizeof stamp; i += WORD)
				memcpy(to + size + i, stamp + i, WORD);
			size += STAMP_SIZE;
		}
		line = copy_line(to + size, *bytes, (size_t)(end - *bytes));
		*bytes += line;
		size += line;
		*is_mid_line = to[size - 1] != '\n';
	}
	return size;
}
