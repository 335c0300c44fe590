/*
 * What /proc lists: the processes below a subreaper, and our descriptors where the kernel has no
 * call for all of them. See proc_pid_task(5), proc_pid_stat(5), proc_pid_fd(5).
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stddef.h>
#include <unistd.h>

#include "common/subtree.h"
#include "common/syscalls.h"

/* More generations than this are a loop that a reused pid made. */
#define GENERATIONS_MAX 1000

int number_of(const char *text)
{
	int value = 0;

	while (*text >= '0' && *text <= '9')
		value = value * 10 + (*text++ - '0');
	return value;
}

/* `/proc/PID/stat` into `path`, which has room for 24 characters. No stdio in this program. */
static void write_stat_path(char *path, pid_t pid)
{
	static const char proc[] = "/proc/", stat[] = "/stat";
	char digits[12];
	size_t count = 0;

	for (size_t i = 0; proc[i]; i++)
		*path++ = proc[i];
	do {
		digits[count++] = (char)('0' + pid % 10);
		pid /= 10;
	} while (pid);
	while (count)
		*path++ = digits[--count];
	for (size_t i = 0; i < sizeof stat; i++)
		*path++ = stat[i];
}

/* The parent of `pid`, or 0 if there is no such process. See proc_pid_stat(5). */
static pid_t parent_of(pid_t pid)
{
	char path[24], text[256];
	ssize_t size;
	int fd;

	write_stat_path(path, pid);
	fd = open(path, O_RDONLY | O_CLOEXEC);
	if (fd < 0)
		return 0;
	size = read(fd, text, sizeof text - 1);
	close(fd);
	if (size <= 0)
		return 0;
	text[size] = '\0';
	/* "PID (NAME) S PPID": the name may hold anything, but it is the last ")" that ends it. */
	while (size > 0 && text[--size] != ')')
		;
	return size + 4 < (ssize_t)sizeof text ? number_of(text + size + 4) : 0;
}

/* Call `act` with every number that is a name in a directory. */
static int for_each_number(const char *path, void (*act)(int number, int value), int value)
{
	static char buffer[32768] __attribute__((aligned(8)));
	const int fd = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	ssize_t size;

	if (fd < 0)
		return -1;
	while ((size = sys_getdents(fd, buffer, sizeof buffer)) > 0) {
		for (ssize_t at = 0; at < size;) {
			const struct sys_dirent *entry = (const void *)(buffer + at);

			at += entry->d_reclen;
			if (entry->d_name[0] >= '0' && entry->d_name[0] <= '9')
				act(number_of(entry->d_name), value);
		}
	}
	close(fd);
	return size < 0 ? -1 : 0;
}

/* Call `act` with the number of every process. Not with a /proc of another pid namespace. */
static void for_each_process(void (*act)(pid_t pid, int signo), int signo)
{
	char self[16];
	const ssize_t size = readlink("/proc/self", self, sizeof self - 1);

	if (size <= 0)
		return;
	self[size] = '\0';
	if (number_of(self) == getpid())
		for_each_number("/proc", act, signo);
}

static void set_fd_flags(int fd, int flags)
{
	fcntl(fd, F_SETFD, flags);
}

/* See close_range(2): with this flag since Linux 5.11. */
int mark_fds(void)
{
	if (!sys_close_range(0, ~0u, CLOSE_RANGE_CLOEXEC))
		return 0;
	if (errno != EINVAL && errno != ENOSYS)
		return -1;
	return for_each_number("/proc/self/fd", set_fd_flags, FD_CLOEXEC);
}

static void kill_if_child(pid_t pid, int signo)
{
	/* A child that we have not reaped keeps its number. */
	if (parent_of(pid) == getpid())
		kill(pid, signo);
}

/*
 * The kernel's list of our children. It is exact here: only an exit that we did not reap yet can
 * shorten it while we read, and nobody else reaps. Needs CONFIG_PROC_CHILDREN; Linux 3.5.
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
		/* A number may go on in the next piece. */
		for (ssize_t i = 0; i < size; i++) {
			if (text[i] >= '0' && text[i] <= '9') {
				pid = pid * 10 + (text[i] - '0');
				continue;
			}
			if (pid > 0)
				kill(pid, SIGKILL);
			pid = 0;
		}
	}
	close(fd);
	return 0;
}

/*
 * Our own children only. What they leave behind becomes our child when they die, and then it is
 * the turn of that; a process that has SIGKILL pending cannot fork any more.
 */
void kill_children(void)
{
	if (kill_listed_children())
		for_each_process(kill_if_child, SIGKILL);
}

static int is_below_us(pid_t pid)
{
	for (int i = 0; pid > 1 && i < GENERATIONS_MAX; i++) {
		pid = parent_of(pid);
		if (pid == getpid())
			return 1;
	}
	return 0;
}

/*
 * Race: a process ends and another gets its number. So look again with a pidfd in hand, and a
 * process that still lives after that look is the one that was looked at.
 */
static void signal_if_below_us(pid_t pid, int signo)
{
	struct pollfd process = { .events = POLLIN };

	if (!is_below_us(pid))
		return;
	process.fd = sys_pidfd_open(pid);
	if (process.fd < 0)
		return;
	if (is_below_us(pid) && poll(&process, 1, 0) == 0)
		sys_pidfd_send_signal(process.fd, signo, 0);
	close(process.fd);
}

void signal_below_us(int signo)
{
	for_each_process(signal_if_below_us, signo);
}
