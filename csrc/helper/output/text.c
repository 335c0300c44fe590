/* String and line functions shared by the tee, the logger and the relay. */
#include <string.h>

#include "helper/output/text.h"

void join_text(char *to, const char *first, const char *second, int64_t number)
{
	char digits[24];
	size_t count = 0;

	while (*first)
		*to++ = *first++;
	while (*second)
		*to++ = *second++;
	if (number >= 0) {
		do {
			digits[count++] = (char)('0' + number % 10);
			number /= 10;
		} while (number);
		while (count)
			*to++ = digits[--count];
	}
	*to = '\0';
}

size_t after_last_line(const char *bytes, size_t size)
{
	while (size && bytes[size - 1] != '\n')
		size--;
	return size;
}

uint64_t count_lines(const char *bytes, size_t size)
{
	uint64_t lines = 0;

	for (size_t i = 0; i < size; i++)
		lines += bytes[i] == '\n';
	return lines;
}

size_t first_line(const char *bytes, size_t size)
{
	const char *newline = memchr(bytes, '\n', size);

	return newline ? (size_t)(newline - bytes) + 1 : size;
}

size_t lines_within(const char *bytes, size_t size, size_t limit)
{
	const size_t end = size > limit ? after_last_line(bytes, limit) : size;

	return end ? end : first_line(bytes, size);
}

char *put_digits(char *to, int number, int width, char suffix)
{
	for (int i = width; i-- > 0; number /= 10)
		to[i] = (char)('0' + number % 10);
	to[width] = suffix;
	return to + width + 1;
}
