/*
 * The watchdog of a machine: what it says counts. It may not take the time-out that it is given, may
 * have that of an earlier master, and may be one that never stops again. See the kernel's
 * watchdog-api.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/watchdog.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "init/init.h"

void feed_watchdog(int fd, int output)
{
	if (fd >= 0 && write(fd, "", 1) < 0)
		say(output, "the watchdog: ", strerror(errno), NULL);
}

int set_watchdog(int fd, int seconds)
{
	int timeout = seconds;

	if (sys_ioctl(fd, WDIOC_SETTIMEOUT, &timeout) &&
	    sys_ioctl(fd, WDIOC_GETTIMEOUT, &timeout))
		return 0;
	return timeout;
}

/* Older drivers only know 'V'. Closing what goes on would reset the machine. */
int stop_watchdog(int fd)
{
	int options = WDIOS_DISABLECARD;

	if (sys_ioctl(fd, WDIOC_SETOPTIONS, &options) && errno == EBUSY)
		return -1;
	if (write(fd, "V", 1) < 0)
		errno = 0; /* it is closed all the same */
	close(fd);
	return 0;
}
