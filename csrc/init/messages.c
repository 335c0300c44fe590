/* Logging and clock functions for lowsuper-init. See init.h. */
#define _GNU_SOURCE
#include <errno.h>
#include <poll.h>
#include <stdarg.h>
#include <stddef.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "init/init.h"

int64_t now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

const char *digits_of(int64_t number)
{
	static char digits[24];
	char *at = digits + sizeof digits - 1;

	do
		*--at = (char)('0' + number % 10);
	while (number /= 10);
	return at;
}

const char *verb_of(int status)
{
	return WIFSIGNALED(status) ? " was killed by signal " : " exited with ";
}

const char *cause_of(int status)
{
	return digits_of(WIFSIGNALED(status) ? WTERMSIG(status) : WEXITSTATUS(status));
}

/* A short write to a pipe or terminal does not block once poll() has reported POLLOUT. */
void say(int fd, const char *word, ...)
{
	struct pollfd place = { .fd = fd, .events = POLLOUT };
	char line[256] = "lowsuper-init: ";
	size_t size = 15;
	va_list words;

	va_start(words, word);
	for (; word; word = va_arg(words, const char *))
		while (*word && size < sizeof line - 1)
			line[size++] = *word++;
	va_end(words);
	line[size++] = '\n';
	if (poll(&place, 1, 0) == 1 && place.revents == POLLOUT && write(fd, line, size) < 0)
		errno = 0; /* there is nowhere to report the error */
}
