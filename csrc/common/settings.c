/*
 * Process attributes that consist of a single number. For example, `nice = 5` in the configuration
 * calls set_nice(5). A plan lists its settings in the order of the table below.
 *
 * To add a setting, add a function and a table row here, a field of the same name to the daemon's
 * specification (None or False if unset), and a configuration key.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stddef.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/settings.h"

/* Write a decimal number to a /proc file, without linking stdio. */
static int write_number(const char *path, int value)
{
	char text[12];
	char *pos = text + sizeof text;
	unsigned rest = value < 0 ? 0u - (unsigned)value : (unsigned)value;
	const int fd = open(path, O_WRONLY | O_CLOEXEC);
	ssize_t written;

	if (fd < 0)
		return -1;
	do {
		*--pos = (char)('0' + rest % 10);
		rest /= 10;
	} while (rest);
	if (value < 0)
		*--pos = '-';
	written = write(fd, pos, (size_t)(text + sizeof text - pos));
	/* A successful close(2) preserves the errno of the write. */
	close(fd);
	return written < 0 ? -1 : 0;
}

/* Lowering the score requires CAP_SYS_RESOURCE. See proc_pid_oom_score_adj(5). */
static int set_oom_score(int value)
{
	return write_number("/proc/self/oom_score_adj", value);
}

/*
 * setsid() has created a new autogroup if the kernel supports them. A nice value applies only
 * within the autogroup, so set the autogroup's value too. Without CAP_SYS_ADMIN the kernel allows
 * one such change per 0.1 s system-wide and otherwise returns EAGAIN. See sched(7).
 *
 * The daemon starts even if that fails: the kernel may lack autogroups, /proc may be read-only, or
 * too many replicas may be waiting for their turn.
 */
static int set_nice(int value)
{
	int tries = 200;

	if (setpriority(PRIO_PROCESS, 0, value))
		return -1;
	while (write_number("/proc/self/autogroup", value) && errno == EAGAIN && --tries)
		poll(NULL, 0, 20);
	return 0;
}

/* Runs after the log file is opened, so the umask does not affect that file's mode. */
static int set_umask(int value)
{
	umask((mode_t)value);
	return 0;
}

/* Takes effect at the next execve. See PR_SET_NO_NEW_PRIVS(2const); Linux 3.5. */
static int set_no_new_privs(int value)
{
	return prctl(PR_SET_NO_NEW_PRIVS, value, 0, 0, 0);
}

/* An ignored signal stays ignored after execve. See signal(7). */
static int set_ignore_sigpipe(int value)
{
	return signal(SIGPIPE, value ? SIG_IGN : SIG_DFL) == SIG_ERR ? -1 : 0;
}

static const struct {
	const char *name;
	int (*set)(int value);		/* runs as root after setsid; returns 0, or -1 and errno */
} settings[] = {
	{ "oom_score", set_oom_score },
	{ "nice", set_nice },
	{ "umask", set_umask },
	{ "no_new_privs", set_no_new_privs },
	{ "ignore_sigpipe", set_ignore_sigpipe },
};

const char *lowsuper_setting_name(int id)
{
	return id >= 0 && (size_t)id < sizeof settings / sizeof *settings ?
		settings[id].name : NULL;
}

int setting_apply(const struct lowsuper_setting *setting)
{
	if (lowsuper_setting_name(setting->id))
		return settings[setting->id].set(setting->value);
	errno = EINVAL;
	return -1;
}
