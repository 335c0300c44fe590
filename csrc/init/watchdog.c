/*
 * Hardware watchdog control. A device may reject the requested timeout, retain the timeout set by
 * an earlier master, or be impossible to stop, so rely on what the driver reports. See the kernel's
 * watchdog-api document.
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
		log_line(output, "cannot feed the watchdog: ", strerror(errno), NULL);
}

int set_watchdog(int fd, int seconds)
{
	int timeout = seconds;

	if (sys_ioctl(fd, WDIOC_SETTIMEOUT, &timeout) &&
	    sys_ioctl(fd, WDIOC_GETTIMEOUT, &timeout))
		return 0;
	return timeout;
}

/* Older drivers support only the magic close ('V'). Closing a running watchdog causes a reset. */
int stop_watchdog(int fd)
{
	int options = WDIOS_DISABLECARD;

	if (sys_ioctl(fd, WDIOC_SETOPTIONS, &options) && errno == EBUSY)
		return -1;
	if (write(fd, "V", 1) < 0)
		errno = 0; /* close the device anyway */
	close(fd);
	return 0;
}
