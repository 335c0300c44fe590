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

const char *format_number(int64_t number)
{
	static char digits[24];
	char *pos = digits + sizeof digits - 1;

	do
		*--pos = (char)('0' + number % 10);
	while (number /= 10);
	return pos;
}

const char *status_phrase(int status)
{
	return WIFSIGNALED(status) ? " was killed by signal " : " exited with ";
}

const char *status_number(int status)
{
	return format_number(WIFSIGNALED(status) ? WTERMSIG(status) : WEXITSTATUS(status));
}

/* A short write to a pipe or terminal does not block once poll() has reported POLLOUT. */
void log_line(int fd, const char *text, ...)
{
	struct pollfd output = { .fd = fd, .events = POLLOUT };
	char line[256] = "lowsuper-init: ";
	size_t size = 15;
	va_list args;

	va_start(args, text);
	for (; text; text = va_arg(args, const char *))
		while (*text && size < sizeof line - 1)
			line[size++] = *text++;
	va_end(args);
	line[size++] = '\n';
	if (poll(&output, 1, 0) == 1 && output.revents == POLLOUT && write(fd, line, size) < 0)
		errno = 0; /* there is nowhere to report the error */
}
