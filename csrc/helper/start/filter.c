/*
 * The filter of the system calls that a daemon may make. See seccomp(2).
 *
 * It needs CAP_SYS_ADMIN or no_new_privs, and the latter would break set-user-ID programs. So that
 * capability stays permitted until here, also when the uid has changed: see steps.c.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

/* Have in effect what is permitted of CAP_SYS_ADMIN. See capset(2). */
static int raise_admin(void)
{
	struct __user_cap_header_struct header = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct sets[2];
	const uint32_t admin = 1u << CAP_SYS_ADMIN;

	if (syscall(SYS_capget, &header, sets))
		return -1;
	if (sets[0].effective & admin || !(sets[0].permitted & admin))
		return 0;
	sets[0].effective |= admin;
	return (int)syscall(SYS_capset, &header, sets);
}

/* Linux 3.17. */
int filter_install(const struct task *task)
{
	const struct lowsuper_plan *plan = task->plan;
	const struct sock_fprog program = {
		.len = (unsigned short)plan->filter,
		.filter = (struct sock_filter *)(uintptr_t)task->filter,
	};

	if (!plan->filter)
		return 0;
	if (!raise_admin() && !syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &program))
		return 0;
	if (!plan->filter_is_vital)
		return 0;
	/* EACCES: a master without that capability. */
	if (errno != EACCES || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
		return -1;
	return (int)syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &program);
}
