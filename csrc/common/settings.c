/*
 * What a daemon gets that is one number: `nice = 5` in the configuration is the number 5 for the
 * function behind "nice" here. The plan has any of them, in this order.
 *
 * To add one: a function and a row here, a field of that name in lowsuper/core/model.py (None or
 * False: it is not wanted), and the key in lowsuper/config/keys.py.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stddef.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/settings.h"

/* Write a decimal number to a file below /proc/self. No stdio in this program. */
static int write_number(const char *path, int value)
{
	char text[12];
	char *at = text + sizeof text;
	unsigned rest = value < 0 ? 0u - (unsigned)value : (unsigned)value;
	const int fd = open(path, O_WRONLY | O_CLOEXEC);
	ssize_t written;

	if (fd < 0)
		return -1;
	do {
		*--at = (char)('0' + rest % 10);
		rest /= 10;
	} while (rest);
	if (value < 0)
		*--at = '-';
	written = write(fd, at, (size_t)(text + sizeof text - at));
	/* What close(2) would say is not asked for: it leaves errno alone when it works. */
	close(fd);
	return written < 0 ? -1 : 0;
}

/* Only CAP_SYS_RESOURCE lowers it. See proc_pid_oom_score_adj(5). */
static int set_oom_score(int value)
{
	return write_number("/proc/self/oom_score_adj", value);
}

/*
 * After setsid, which made an autogroup of our own where the kernel has that: a nice value then
 * counts only among the processes of the session, so the session gets it as well. Without
 * CAP_SYS_ADMIN it may be set once in 0.1 s on the whole machine (EAGAIN). See sched(7).
 */
static int set_nice(int value)
{
	int tries = 200;

	if (setpriority(PRIO_PROCESS, 0, value))
		return -1;
	while (write_number("/proc/self/autogroup", value)) {
		if (errno == ENOENT)
			return 0; /* this kernel has none */
		if (errno != EAGAIN || !--tries)
			return -1;
		poll(NULL, 0, 20);
	}
	return 0;
}

/* After the log file was opened, which gets a mode of its own. Never fails. See umask(2). */
static int set_umask(int value)
{
	umask((mode_t)value);
	return 0;
}

/* It counts from the next execve on. See PR_SET_NO_NEW_PRIVS(2const); Linux 3.5. */
static int set_no_new_privs(int value)
{
	return prctl(PR_SET_NO_NEW_PRIVS, value, 0, 0, 0);
}

static const struct {
	const char *name;
	int (*set)(int value);		/* 0, or -1 and errno; as root, in a session of its own */
} settings[] = {
	{ "oom_score", set_oom_score },
	{ "nice", set_nice },
	{ "umask", set_umask },
	{ "no_new_privs", set_no_new_privs },
};

const char *lowsuper_setting_name(int id)
{
	return id >= 0 && (size_t)id < sizeof settings / sizeof *settings ? settings[id].name : NULL;
}

int setting_make(const struct lowsuper_setting *setting)
{
	if (lowsuper_setting_name(setting->id))
		return settings[setting->id].set(setting->value);
	errno = EINVAL;
	return -1;
}
