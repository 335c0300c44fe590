/*
 * Steps that give a daemon its own namespaces. They run as root in the daemon's main process
 * and affect only that process and its descendants.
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
#include <unistd.h>

#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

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

/* Let ping(8) work without CAP_NET_RAW in a new network namespace, if possible. See icmp(7). */
static void allow_ping(void)
{
	static const char all[] = "0 2147483647", root[] = "0 0";
	const int fd = open("/proc/sys/net/ipv4/ping_group_range", O_WRONLY | O_CLOEXEC);

	if (fd < 0)
		return;
	/* A user namespace accepts only the IDs that it maps. */
	if (write(fd, all, sizeof all - 1) < 0 && write(fd, root, sizeof root - 1) < 0)
		errno = 0;
	close(fd);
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
	fd = task_open(task, task->netns, LOWSUPER_PATH_OWN, O_RDONLY | O_NONBLOCK | O_NOCTTY, 0);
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
	if (task->plan->namespaces & CLONE_NEWNET)
		allow_ping();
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
