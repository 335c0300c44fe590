/* Tell a script from a binary for another machine. execve(2) fails with ENOEXEC for both. */
#ifndef LOWSUPER_SCRIPT_H
#define LOWSUPER_SCRIPT_H

#include <fcntl.h>
#include <string.h>
#include <unistd.h>

/* Return whether a file is text without a #! line. Like a shell, examine only its first line. */
static inline int is_plain_script(const char *path)
{
	const int fd = open(path, O_RDONLY | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
	char head[128] = { 0 };
	ssize_t size;

	if (fd < 0)
		return 0;
	size = read(fd, head, sizeof head);
	close(fd);
	if (size < 0 || !memcmp(head, "#!", 2) || !memcmp(head, "\177ELF", 4))
		return 0;
	for (ssize_t i = 0; i < size && head[i] != '\n'; i++)
		if (!head[i])
			return 0;
	return 1;
}

#endif
