/*
 * Sync and unmount the file systems at shutdown. Any of these calls may block forever, for example
 * on an unreachable file server, so each runs in a separate process with a share of the remaining
 * time. PID 1 stops waiting at the shutdown deadline.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/loop.h>
#include <poll.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/swap.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "init/init.h"

struct step {
	void (*action)(const char *path);
	const char *list;		/* /proc file that lists the paths */
	int column;			/* zero-based column that holds the path */
};

/* Run `action` in a child process and wait for at most a quarter of the remaining time. */
static void run_with_timeout(void (*action)(const char *path), const char *path, int64_t until_ms)
{
	const int64_t left = until_ms - now_ms();
	struct pollfd process = { .events = POLLIN };
	const pid_t pid = fork();

	if (pid <= 0) {
		/* If fork failed, run the action here; PID 1 still enforces the deadline. */
		action(path);
		if (pid == 0)
			_exit(0);
		return;
	}
	process.fd = sys_pidfd_open(pid);
	if (left > 0 && process.fd >= 0)
		poll(&process, 1, (int)(left / 4));
	close(process.fd);
}

static void sync_all(const char *path)
{
	(void)path;
	syscall(SYS_sync);
}

static void stop_swap(const char *path)
{
	swapoff(path);
}

/*
 * A loop device keeps its file open for writing, so the file system below could be neither
 * unmounted nor made read-only. One that is still mounted detaches at its unmount. See loop(4).
 */
static void detach_loop(const char *name)
{
	if (!strncmp(name, "loop", strlen("loop")) && !chdir("/dev"))
		sys_ioctl(open(name, O_RDONLY | O_CLOEXEC), LOOP_CLR_FD, NULL);
}

static int is_below(const char *path, const char *directory)
{
	while (*directory)
		if (*path++ != *directory++)
			return 0;
	return *path == '/' || !*path;
}

/* These file systems have no data on disk, and /proc is still needed for the mount table. */
static int is_virtual(const char *path)
{
	return is_below(path, "/proc") || is_below(path, "/sys") || is_below(path, "/dev");
}

static void unmount(const char *path)
{
	if (!is_virtual(path))
		umount2(path, 0);
}

/*
 * A mount that remains is busy or has an unreachable server. Its users have been killed, so abort
 * pending requests with MNT_FORCE. If that fails, remount it read-only to keep it consistent.
 */
static void force_unmount(const char *path)
{
	if (!is_virtual(path) && umount2(path, MNT_FORCE))
		mount(NULL, path, NULL, MS_REMOUNT | MS_RDONLY, NULL);
}

/* Extract a column from `line` in place, decoding octal escapes. */
static char *extract_path(char *line, int column)
{
	char *to, *from;

	for (line += strspn(line, " "); column; column--) {
		line += strcspn(line, " ");
		line += strspn(line, " ");
	}
	for (to = from = line; *from && *from != ' ' && *from != '\t'; to++) {
		if (*from == '\\' && from[1] && from[2] && from[3]) {
			*to = (char)((from[1] - '0') * 64 + (from[2] - '0') * 8 + from[3] - '0');
			from += 4;
		} else {
			*to = *from++;
		}
	}
	*to = '\0';
	return line;
}

/* Process the list in reverse order, because later mounts may be on top of earlier ones. */
static void run_in_reverse(const struct step *step, int64_t until_ms)
{
	char text[65536];
	size_t size = 0;
	ssize_t nread;
	const int fd = open(step->list, O_RDONLY | O_CLOEXEC);

	if (fd < 0)
		return;
	while ((nread = read(fd, text + size, sizeof text - 1 - size)) > 0) {
		size += (size_t)nread;
		/* If the list is too long, keep its tail. The next step handles the rest. */
		if (size == sizeof text - 1) {
			size /= 2;
			memmove(text, text + sizeof text - 1 - size, size);
		}
	}
	close(fd);
	while (size) {
		text[--size] = '\0';
		while (size && text[size - 1] != '\n')
			size--;
		run_with_timeout(step->action, extract_path(text + size, step->column), until_ms);
	}
}

void unmount_all(int64_t until_ms)
{
	static const struct step steps[] = {
		{ stop_swap, "/proc/swaps", 0 },
		{ detach_loop, "/proc/partitions", 3 },
		{ unmount, "/proc/self/mountinfo", 4 },
		{ force_unmount, "/proc/self/mountinfo", 4 },
	};

	run_with_timeout(sync_all, NULL, until_ms);
	for (size_t i = 0; i < sizeof steps / sizeof *steps; i++)
		run_in_reverse(&steps[i], until_ms);
}
