/*
 * Steps that give a daemon its own namespaces, root directory and mounts. They run as root in the
 * daemon's main process and affect only that process and its descendants.
 *
 * Mount propagation to the host must be disabled before any tree is cloned. A tree cloned earlier
 * would remain shared, and mounts attached to it would appear on the host.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <net/if.h>
#include <sched.h>
#include <stddef.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

/* Constants from linux/mount.h and linux/openat2.h, which older systems lack. */
#define OPEN_TREE_CLONE_ 1u
#define OPEN_TREE_CLOEXEC_ ((unsigned)O_CLOEXEC)
#define AT_RECURSIVE_ 0x8000u
#define MOVE_MOUNT_F_EMPTY_PATH_ 0x04u
#define MOVE_MOUNT_T_EMPTY_PATH_ 0x40u
#define MOUNT_ATTR_RDONLY_ 1u
#define RESOLVE_NO_MAGICLINKS_ 2u

/* The loopback interface of a new network namespace is initially down. See netdevice(7). */
static int set_loopback_up(void)
{
	struct ifreq request = { .ifr_name = "lo" };
	const int fd = (int)syscall(SYS_socket, AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
	int err = 0;

	if (fd < 0)
		return -1;
	if (syscall(SYS_ioctl, fd, SIOCGIFFLAGS, &request)) {
		err = errno;
	} else {
		request.ifr_flags = (short)(request.ifr_flags | IFF_UP);
		if (syscall(SYS_ioctl, fd, SIOCSIFFLAGS, &request))
			err = errno;
	}
	close(fd);
	errno = err;
	return err ? -1 : 0;
}

/* Verify that the plan unshares every namespace that it modifies, to protect the host. */
static int is_isolated(const struct task *task)
{
	const struct lowsuper_plan *plan = task->plan;
	const int mounts = task->root || plan->mounts || plan->flags & LOWSUPER_OWN_PROC;

	return (!mounts || plan->namespaces & CLONE_NEWNS) &&
	       (!task->hostname || plan->namespaces & CLONE_NEWUTS);
}

/*
 * Join a network namespace. This precedes the mount steps because the path is in the master's mount
 * namespace. O_NONBLOCK keeps a FIFO from blocking the start; setns(2) then fails with EINVAL.
 */
int step_netns(struct task *task, int32_t *arg)
{
	int fd;

	if (!task->netns)
		return 0;
	fd = open(task->netns, O_RDONLY | O_CLOEXEC | O_NONBLOCK | O_NOCTTY);
	if (fd < 0)
		return -1;
	*arg = 1;
	if (syscall(SYS_setns, fd, CLONE_NEWNET))
		return -1;
	close(fd);
	return 0;
}

/* Unshare one namespace at a time, so that an error identifies the namespace. See unshare(2). */
int step_namespaces(struct task *task, int32_t *arg)
{
	static const uint32_t kinds[] = { CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWIPC, CLONE_NEWNET,
					  CLONE_NEWCGROUP };
	const unsigned long propagation =
		task->plan->flags & LOWSUPER_FOLLOWS_MOUNTS ? MS_SLAVE : MS_PRIVATE;

	if (!is_isolated(task)) {
		errno = EINVAL;
		return -1;
	}
	for (size_t i = 0; i < sizeof kinds / sizeof *kinds; i++) {
		if (!(task->plan->namespaces & kinds[i]))
			continue;
		*arg = (int32_t)kinds[i];
		if (syscall(SYS_unshare, kinds[i]))
			return -1;
		if (kinds[i] == CLONE_NEWNS &&
		    syscall(SYS_mount, NULL, "/", NULL, MS_REC | propagation, NULL))
			return -1;
		if (kinds[i] == CLONE_NEWNET && set_loopback_up())
			return -1;
	}
	return 0;
}

/* See sethostname(2). */
int step_hostname(struct task *task, int32_t *arg)
{
	size_t length = 0;

	(void)arg;
	if (!task->hostname)
		return 0;
	while (task->hostname[length])
		length++;
	return (int)syscall(SYS_sethostname, task->hostname, length);
}

/*
 * Open a mount source or target. Symlinks are followed, except the magic links in /proc/PID, which
 * can lead outside the current root.
 */
static int open_mount_path(const char *path, uint64_t flags)
{
	const struct sys_open_how how = { .flags = flags | O_PATH | O_CLOEXEC,
					  .resolve = RESOLVE_NO_MAGICLINKS_ };

	return sys_openat2(AT_FDCWD, path, &how);
}

/* Return a detached, recursive copy of the mounts at `path_fd`. See open_tree(2). */
static int clone_tree(int path_fd)
{
	return (int)syscall(SYS_open_tree, path_fd, "",
			    AT_EMPTY_PATH | OPEN_TREE_CLONE_ | OPEN_TREE_CLOEXEC_ | AT_RECURSIVE_);
}

/* See move_mount(2); Linux 5.2. */
static int attach_tree(int tree, int path_fd)
{
	return (int)syscall(SYS_move_mount, tree, "", path_fd, "",
			    MOVE_MOUNT_F_EMPTY_PATH_ | MOVE_MOUNT_T_EMPTY_PATH_);
}

/* See mount_setattr(2); Linux 5.12. */
static int make_read_only(int tree)
{
	const struct {
		uint64_t set, clear, propagation, userns_fd;
	} attributes = { .set = MOUNT_ATTR_RDONLY_ };

	return (int)syscall(SYS_mount_setattr, tree, "", AT_EMPTY_PATH | AT_RECURSIVE_, &attributes,
			    sizeof attributes);
}

/* Clone the mount sources before changing the root, because they are host paths. */
int step_sources(struct task *task, int32_t *arg)
{
	for (uint32_t i = 0; i < task->plan->mounts; i++) {
		struct lowsuper_mount *const mount = &task->mounts[i];
		int path_fd;

		if (mount->fd >= 0)
			continue; /* the master has passed a mount tree */
		path_fd = open_mount_path(task->mount_paths[2 * i], 0);
		*arg = (int32_t)i;
		if (path_fd < 0)
			return -1;
		mount->fd = clone_tree(path_fd);
		if (mount->fd < 0 || (mount->read_only && make_read_only(mount->fd)))
			return -1;
		close(path_fd);
	}
	return 0;
}

/*
 * Change the root directory. The path is opened once, then cloned, mounted on itself and entered by
 * descriptor, so a concurrent rename cannot substitute another directory. pivot_root(".", ".")
 * stacks the old root on the new one, where it can be detached without a put_old directory. Only
 * the plan's descriptors still refer to the old root. See pivot_root(2).
 */
int step_root(struct task *task, int32_t *arg)
{
	int path_fd, tree;

	if (!task->root)
		return 0;
	path_fd = open_mount_path(task->root, O_DIRECTORY);
	if (path_fd < 0)
		return -1;
	tree = clone_tree(path_fd);
	if (tree < 0)
		return -1;
	*arg = 1;
	if (attach_tree(tree, path_fd) || syscall(SYS_fchdir, tree) ||
	    syscall(SYS_pivot_root, ".", ".") || syscall(SYS_umount2, ".", MNT_DETACH) ||
	    chdir("/"))
		return -1;
	close(tree);
	close(path_fd);
	return 0;
}

/* Mount a /proc that shows the daemon's PID namespace. See pid_namespaces(7). */
int step_proc(struct task *task, int32_t *arg)
{
	(void)arg;
	if (!(task->plan->flags & LOWSUPER_OWN_PROC))
		return 0;
	return (int)syscall(SYS_mount, "proc", "/proc", "proc", MS_NOSUID | MS_NODEV | MS_NOEXEC,
			    NULL);
}

/* Report a file/directory mismatch as EISDIR or ENOTDIR instead of the kernel's vague EINVAL. */
static int types_match(int tree, int path_fd)
{
	struct stat source, target;

	if (fstat(tree, &source) || fstat(path_fd, &target))
		return 0;
	if (S_ISDIR(source.st_mode) == S_ISDIR(target.st_mode))
		return 1;
	errno = S_ISDIR(target.st_mode) ? EISDIR : ENOTDIR;
	return 0;
}

/* Attach the mounts after changing the root, so that a symlink cannot lead outside it. */
int step_mounts(struct task *task, int32_t *arg)
{
	for (uint32_t i = 0; i < task->plan->mounts; i++) {
		const int path_fd = open_mount_path(task->mount_paths[2 * i + 1], 0);

		*arg = (int32_t)i;
		if (path_fd < 0 || !types_match(task->mounts[i].fd, path_fd) ||
		    attach_tree(task->mounts[i].fd, path_fd))
			return -1;
		close(path_fd);
		close(task->mounts[i].fd);
	}
	return 0;
}
