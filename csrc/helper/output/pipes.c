/* The share of the user's pipe buffer quota that the logger or the tee may use. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/param.h>
#include <unistd.h>

#include "helper/helper.h"

#define PIPE_PAGES 16384		/* the kernel's default per-user quota */
#define BUDGET_MAX (1 << 29)		/* leaves room for sums in an int */

int pipe_budget(void)
{
	const int fd = open("/proc/sys/fs/pipe-user-pages-soft", O_RDONLY | O_CLOEXEC);
	char digits[24];
	int64_t pages = 0;
	const ssize_t size = fd < 0 ? 0 : read(fd, digits, sizeof digits);

	if (fd >= 0)
		close(fd);
	for (ssize_t i = 0; i < size && digits[i] >= '0' && digits[i] <= '9'; i++)
		pages = pages * 10 + digits[i] - '0';
	if (pages <= 0 || pages > PIPE_PAGES * 16)
		pages = PIPE_PAGES; /* 0: there is no limit */
	return (int)MIN(pages * getpagesize() / 2, BUDGET_MAX);
}
