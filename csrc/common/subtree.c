/*
 * Use /proc to find the descendants of a subreaper, and to list open descriptors on kernels without
 * close_range(2). See proc_pid_task(5), proc_pid_stat(5) and proc_pid_fd(5).
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <signal.h>
#include <stddef.h>
#include <string.h>
#include <unistd.h>

#include "common/subtree.h"
#include "common/syscalls.h"

/* Limits the walk up the process tree, in case PID reuse creates a loop. */
#define GENERATIONS_MAX 1000

int parse_decimal(const char *text)
{
	int value = 0;

	while (*text >= '0' && *text <= '9')
		value = value * 10 + (*text++ - '0');
	return value;
}

/* Open "/proc/PID" followed by `suffix`, which is "" or "/stat", without linking stdio. */
static int open_in_proc(pid_t pid, const char *suffix)
{
	static const char proc[] = "/proc/";
	char buffer[24], digits[12], *path = buffer;
	size_t count = 0;

	for (size_t i = 0; proc[i]; i++)
		*path++ = proc[i];
	do {
		digits[count++] = (char)('0' + pid % 10);
		pid /= 10;
	} while (pid);
	while (count)
		*path++ = digits[--count];
	strcpy(path, suffix);
	return open(buffer, O_RDONLY | O_CLOEXEC);
}

/* Return our PID in /proc, or 0. It is not getpid() if /proc belongs to an outer PID namespace. */
static pid_t find_self(void)
{
	char self[16] = "";

	return readlink("/proc/self", self, sizeof self - 1) > 0 ? parse_decimal(self) : 0;
}

/* Return a descriptor for pidfd_send_signal(2), given a PID in /proc. */
static int open_process(pid_t pid)
{
	return find_self() == getpid() ? sys_pidfd_open(pid) : open_in_proc(pid, "");
}

/* The PID of a child cannot be reused until we reap it. */
static void kill_child(pid_t pid)
{
	int fd;

	if (find_self() == getpid()) {
		kill(pid, SIGKILL); /* works even without a free descriptor */
	} else if ((fd = open_in_proc(pid, "")) >= 0) {
		sys_pidfd_send_signal(fd, SIGKILL, 0);
		close(fd);
	}
}

/* Return the parent of `pid`, or 0 if there is no such process. See proc_pid_stat(5). */
static pid_t parent_of(pid_t pid)
{
	const int fd = open_in_proc(pid, "/stat");
	char text[256];
	ssize_t size;

	if (fd < 0)
		return 0;
	size = read(fd, text, sizeof text - 1);
	close(fd);
	if (size <= 0)
		return 0;
	text[size] = '\0';
	/* The format is "PID (NAME) S PPID". NAME may contain ")", so find the last one. */
	while (size > 0 && text[--size] != ')')
		;
	return size + 4 < (ssize_t)sizeof text ? parse_decimal(text + size + 4) : 0;
}

/* Call `action` for each directory entry whose name is a number. */
static int for_each_number(const char *path, void (*action)(int number, int value), int value)
{
	char buffer[4096] __attribute__((aligned(8)));
	const int fd = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	ssize_t size;

	if (fd < 0)
		return -1;
	while ((size = sys_getdents(fd, buffer, sizeof buffer)) > 0) {
		for (ssize_t pos = 0; pos < size;) {
			const struct sys_dirent *entry = (const void *)(buffer + pos);

			pos += entry->d_reclen;
			if (entry->d_name[0] >= '0' && entry->d_name[0] <= '9')
				action(parse_decimal(entry->d_name), value);
		}
	}
	close(fd);
	return size < 0 ? -1 : 0;
}

static void set_fd_flags(int fd, int flags)
{
	fcntl(fd, F_SETFD, flags);
}

/* CLOSE_RANGE_CLOEXEC requires Linux 5.11; fall back to /proc on older kernels. */
int set_all_cloexec(void)
{
	if (!sys_close_range(0, ~0u, CLOSE_RANGE_CLOEXEC))
		return 0;
	if (errno != EINVAL && errno != ENOSYS)
		return -1;
	return for_each_number("/proc/self/fd", set_fd_flags, FD_CLOEXEC);
}

static void kill_if_child(pid_t pid, int self)
{
	if (parent_of(pid) == self)
		kill_child(pid);
}

/*
 * Kill the children listed in /proc. The list cannot lose entries while it is read, because only
 * this process reaps them. Requires CONFIG_PROC_CHILDREN; Linux 3.5.
 */
static int kill_listed_children(void)
{
	char text[4096];
	ssize_t size;
	pid_t pid = 0;
	int fd = open("/proc/thread-self/children", O_RDONLY | O_CLOEXEC);

	if (fd < 0)
		return -1;
	while ((size = read(fd, text, sizeof text)) > 0) {
		/* A PID may be split across two reads. */
		for (ssize_t i = 0; i < size; i++) {
			if (text[i] >= '0' && text[i] <= '9') {
				pid = pid * 10 + (text[i] - '0');
				continue;
			}
			if (pid > 0)
				kill_child(pid);
			pid = 0;
		}
	}
	close(fd);
	return 0;
}

/*
 * Only direct children are killed. Their children are then reparented to us and killed by the next
 * call. This terminates because a process with a pending SIGKILL cannot fork.
 */
void kill_children(void)
{
	const pid_t self = find_self();

	if (self && kill_listed_children())
		for_each_number("/proc", kill_if_child, self);
}

static pid_t ancestor;	/* our PID in /proc, during signal_descendants() */

static int is_descendant(pid_t pid)
{
	for (int i = 0; pid > 1 && i < GENERATIONS_MAX; i++) {
		pid = parent_of(pid);
		if (pid == ancestor)
			return 1;
	}
	return 0;
}

/*
 * To guard against PID reuse, repeat the check after opening the process. If it still exists when
 * the signal is sent, the check applied to that process.
 */
static void signal_if_descendant(pid_t pid, int signo)
{
	const int fd = is_descendant(pid) ? open_process(pid) : -1;

	if (fd < 0)
		return;
	if (is_descendant(pid))
		sys_pidfd_send_signal(fd, signo, 0);
	close(fd);
}

void signal_descendants(int signo)
{
	ancestor = find_self();
	if (ancestor)
		for_each_number("/proc", signal_if_descendant, signo);
}
