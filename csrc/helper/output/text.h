/* String and line functions shared by the tee, the logger and the relay. */
#ifndef LOWSUPER_TEXT_H
#define LOWSUPER_TEXT_H

#include <stdint.h>
#include <stddef.h>

/* Write `first`, `second` and `number` (unless negative) to `to`, which must be large enough. */
void join_text(char *to, const char *first, const char *second, int64_t number);

/* Return the offset after the first newline, or `size` if there is none. */
size_t first_line(const char *bytes, size_t size);

/* Return the offset after the last newline, or 0 if there is none. */
size_t after_last_line(const char *bytes, size_t size);

/* Return the size of the lines that fit in `limit` bytes, or of the first line if it is longer. */
size_t lines_within(const char *bytes, size_t size, size_t limit);

/* Write `number` with `width` digits, and then `suffix`. Returns the end of the text. */
char *put_digits(char *to, int number, int width, char suffix);

/* Return the number of newlines. */
uint64_t count_lines(const char *bytes, size_t size);

#endif
