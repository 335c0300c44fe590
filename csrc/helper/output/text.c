/* String and line functions shared by the logger and the tee. */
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
	size_t end = 0;

	while (end < size)
		if (bytes[end++] == '\n')
			break;
	return end;
}
