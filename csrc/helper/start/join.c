/*
 * Steps that move a command into the namespaces of a running daemon. See setns(2).
 *
 * The setup runs outside the daemon's PID namespace. The process that appears inside is created
 * last, when it has no root directory, descriptor or capability that the daemon lacks.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/capability.h>
#include <sched.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

#define STACK_SIZE (256 * 1024)

int task_joins(const struct task *task, uint32_t kind)
{
	return task->join && task->join->namespaces & kind;
}

static int enter_namespace(int dir_fd, const char *name, uint32_t kind)
{
	const int fd = openat(dir_fd, name, O_RDONLY | O_CLOEXEC);

	return fd < 0 || syscall(SYS_setns, fd, kind) ? -1 : close(fd);
}

static int is_same_file(int dir_fd, const char *name, const struct stat *other)
{
	struct stat status;

	return !fstatat(dir_fd, name, &status, 0) && status.st_dev == other->st_dev &&
	       status.st_ino == other->st_ino;
}

/* Return whether the master runs under chroot(2). This changes the root and working directory. */
static int is_chrooted(void)
{
	const int root_fd = open("/", O_PATH | O_CLOEXEC);
	char path[2]; /* holds only "/"; inode numbers cannot tell a bind mount of / from / */
	const int is_same = root_fd >= 0 &&
			    !enter_namespace(AT_FDCWD, "/proc/self/ns/mnt", CLONE_NEWNS) &&
			    !fchdir(root_fd) && syscall(SYS_getcwd, path, sizeof path) > 0;

	close(root_fd);
	return !is_same;
}

/*
 * Enter the mount namespace. Its root is the one that the daemon started with, even if the daemon
 * has called chroot(2) since. If the master itself is chrooted, that root would be a way out, so
 * the daemon's current root is used.
 *
 * A daemon that has created a user namespace can mount what it likes, and could deceive a
 * set-user-ID program that runs outside that namespace. The check follows setns(2), because a
 * process cannot return to our user namespace.
 */
static int join_mounts(struct task *task)
{
	const int process_fd = task->join->process_fd;
	char directory[PATH_MAX];
	const int has_directory = syscall(SYS_getcwd, directory, sizeof directory) > 0;
	struct stat users;
	const int has_users = !stat("/proc/self/ns/user", &users);
	int root_fd = -1;

	if (!has_users && errno != ENOENT)
		return -1;
	if (is_chrooted() && (root_fd = openat(process_fd, "root", O_PATH | O_CLOEXEC)) < 0)
		return -1;
	if (enter_namespace(process_fd, "ns/mnt", CLONE_NEWNS))
		return -1;
	if (has_users && !is_same_file(process_fd, "ns/user", &users)) {
		errno = EPERM;
		return -1;
	}
	if (root_fd >= 0 && (fchdir(root_fd) || chroot(".") || close(root_fd)))
		return -1;
	return return_to_directory(task, has_directory ? directory : NULL);
}

int step_join(struct task *task, int32_t *arg)
{
	static const struct {
		const char *name;
		uint32_t kind;
	} namespaces[] = {
		{ "ns/cgroup", CLONE_NEWCGROUP }, { "ns/ipc", CLONE_NEWIPC },
		{ "ns/uts", CLONE_NEWUTS },	  { "ns/net", CLONE_NEWNET },
		{ "ns/pid", CLONE_NEWPID }, /* applies only to children */
	};

	if (!task->join)
		return 0;
	for (size_t i = 0; i < sizeof namespaces / sizeof *namespaces; i++) {
		*arg = (int32_t)namespaces[i].kind;
		if (task_joins(task, namespaces[i].kind) &&
		    enter_namespace(task->join->process_fd, namespaces[i].name, namespaces[i].kind))
			return -1;
	}
	*arg = CLONE_NEWNS;
	if (task_joins(task, CLONE_NEWNS) && join_mounts(task))
		return -1;
	return close(task->join->process_fd);
}

/*
 * A daemon with CAP_SYS_PTRACE can take over even a process that is not dumpable. Apply the limits
 * that would otherwise take effect at execve(2).
 */
static int confine_now(struct task *task)
{
	struct __user_cap_header_struct header = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct sets[2];

	if (filter_install(task) || syscall(SYS_capget, &header, sets))
		return -1;
	task->is_filtered = 1;
	for (int i = 0; i < 2; i++) {
		sets[i].effective &= task->plan->caps[i];
		sets[i].permitted &= task->plan->caps[i];
	}
	return (int)syscall(SYS_capset, &header, sets);
}

/*
 * Call `run` in a new process inside the PID namespace, and exit. CLONE_PARENT makes that process
 * a child of the shim, and the kernel stores its PID in the shim's memory before it runs.
 */
int continue_in_pid_namespace(struct task *task, int (*run)(void *task))
{
	const int is_traceable = task->plan->flags & LOWSUPER_HAS_CAPS &&
				 task->plan->caps[0] >> CAP_SYS_PTRACE & 1;
	int kept[] = { STDIN_FILENO, STDOUT_FILENO, STDERR_FILENO, task->head.error_fd };
	char *stack;

	stack = map_buffer(STACK_SIZE);
	if (!stack || madvise(task->successor, sizeof *task->successor, MADV_DONTFORK) ||
	    prctl(PR_SET_DUMPABLE, 0, 0, 0, 0))
		return -1;
	close_fds_except(kept, 4);
	task->head.master_fd = -1;
	task->parent = 0; /* the shim is not visible from inside */
	if (is_traceable && confine_now(task))
		return -1;
	if (clone(run, stack + STACK_SIZE, CLONE_PARENT | CLONE_PARENT_SETTID | SIGCHLD, task,
		  task->successor) < 0)
		return -1;
	_exit(0);
}
