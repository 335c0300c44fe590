/*
 * Give a process its own null device.
 *
 * /dev/stdout leads to the inode behind descriptor 1. If that is the host's /dev/null, a program
 * that hands its log to another user, as nginx does, changes the node for the whole host.
 *
 * Without the capabilities to create a node, the daemons share the master's. In a jail with its
 * own root that the host's root has started, that is not the host's node. With namespace-user, the
 * daemons cannot change it, and those that run as the jail's root write to a pipe instead.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/capability.h>
#include <sched.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

/* Constants from linux/mount.h, which older systems lack. */
#define FSOPEN_CLOEXEC_ 1u
#define FSCONFIG_CMD_CREATE_ 6
#define FSMOUNT_CLOEXEC_ 1u

#define NULL_DEVICE makedev(1, 3)
#define DIRECTORY "dev"
#define NODE DIRECTORY "/null" /* so that /proc/PID/fd shows the usual name */
#define APPARMOR_SWITCH "/sys/module/apparmor/parameters/enabled"

static int is_null(int fd)
{
	struct stat status;

	return !fstat(fd, &status) && S_ISCHR(status.st_mode) && status.st_rdev == NULL_DEVICE;
}

static int is_container(const struct task *task)
{
	return task->root || task_joins(task, CLONE_NEWNS);
}

static int is_apparmor_enabled(void)
{
	const int fd = open(APPARMOR_SWITCH, O_RDONLY | O_CLOEXEC);
	char answer = 'N';

	if (fd < 0)
		return 0;
	const ssize_t size = read(fd, &answer, 1);

	close(fd);
	return size == 1 && answer == 'Y';
}

/* In a jail, the master passes on a detached node, which no path leads to. */
static int is_host_node(int fd)
{
	struct stat ours, named;

	if (fstat(fd, &ours) || stat("/dev/null", &named))
		return 0;
	return ours.st_dev == named.st_dev && ours.st_ino == named.st_ino;
}

/*
 * AppArmor denies a file without a path unless the profile has the flag attach_disconnected, and
 * some programs abort without a standard input. They seldom change its owner, unlike the output's.
 */
static int keeps_input(const struct task *task)
{
	return !is_container(task) && is_apparmor_enabled() && is_host_node(STDIN_FILENO);
}

static int needs_node(const struct task *task, int fd)
{
	return is_null(fd) && !(fd == STDIN_FILENO && keeps_input(task));
}

/* Return a detached tmpfs, which disappears with its last open file, or -1. See fsopen(2). */
static int create_tmpfs(void)
{
	const int context = (int)syscall(SYS_fsopen, "tmpfs", FSOPEN_CLOEXEC_);
	int tree = -1;

	if (context < 0)
		return -1;
	if (!syscall(SYS_fsconfig, context, FSCONFIG_CMD_CREATE_, NULL, NULL, 0))
		tree = (int)syscall(SYS_fsmount, context, FSMOUNT_CLOEXEC_, 0);
	close(context);
	return tree;
}

/* Return a descriptor for a new node, or -1. */
static int open_new_node(void)
{
	const int tree = create_tmpfs();
	int fd = -1;

	if (tree < 0)
		return -1;
	if (!mkdirat(tree, DIRECTORY, 0700) && !mknodat(tree, NODE, S_IFCHR, NULL_DEVICE) &&
	    !fchmodat(tree, NODE, 0666, 0))
		fd = openat(tree, NODE, O_RDWR | O_CLOEXEC);
	close(tree);
	return fd;
}

static void replace_null_descriptors(const struct task *task)
{
	const int fd = open_new_node();

	if (fd < 0)
		return;
	for (uint32_t i = 0; i < task->plan->fds; i++)
		if (needs_node(task, task->fds[i].target))
			dup2(fd, task->fds[i].target);
	close(fd);
}

static int run_child(void *task)
{
	prctl(PR_SET_DUMPABLE, 0, 0, 0, 0); /* SIGSYS would leave a core dump */
	replace_null_descriptors(task);
	return 0;
}

/*
 * An inherited filter, such as that of systemd's SystemCallFilter=, may kill the caller of
 * fsopen(2). Leave that risk to a child that shares our descriptors.
 */
static void replace_in_child(struct task *task)
{
	_Alignas(16) char stack[8192];
	const pid_t pid = clone(run_child, stack + sizeof stack, CLONE_FILES, task);

	if (pid > 0)
		waitpid(pid, NULL, __WALL);
}

static int can_create_node(void)
{
	const uint32_t needed = 1u << CAP_SYS_ADMIN | 1u << CAP_MKNOD;
	struct __user_cap_header_struct header = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct sets[2];

	return !syscall(SYS_capget, &header, sets) && (sets[0].effective & needed) == needed;
}

/* Return whether the program may be able to change the owner or mode of root's files. */
static int may_change_node(const struct task *task)
{
	const struct lowsuper_plan *const plan = task->plan;
	const int is_root = !(plan->flags & LOWSUPER_HAS_UID) || !plan->uid;

	/* An image can bring its own set-user-ID programs. */
	return is_root || is_container(task) || plan->caps[0] & LOWSUPER_FILE_CAPS;
}

static int needs_any_node(const struct task *task)
{
	for (uint32_t i = 0; i < task->plan->fds; i++)
		if (needs_node(task, task->fds[i].target))
			return 1;
	return 0;
}

/* This step follows step_fds(). Where no node can be created, the descriptors stay as they are. */
int step_null_device(struct task *task, int32_t *arg)
{
	(void)arg;
	if (!may_change_node(task) || !can_create_node() || !needs_any_node(task))
		return 0;
	if (prctl(PR_GET_SECCOMP, 0, 0, 0, 0) > 0)
		replace_in_child(task);
	else
		replace_null_descriptors(task);
	return 0;
}
