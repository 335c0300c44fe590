/* Steps that set the daemon's user, groups and capabilities. */
#define _GNU_SOURCE
#include <errno.h>
#include <grp.h>
#include <linux/capability.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "common/setuser.h"
#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

#define CAPS 64

static int keeps_cap(const struct lowsuper_plan *plan, int cap)
{
	return (int)(plan->caps[cap / 32] >> cap % 32 & 1);
}

static int drop_device_caps(int32_t *arg)
{
	for (int cap = 0; cap < 32; cap++) {
		*arg = cap;
		if (LOWSUPER_DEVICE_CAPS >> cap & 1 && prctl(PR_CAPBSET_READ, cap, 0, 0, 0) > 0 &&
		    prctl(PR_CAPBSET_DROP, cap, 0, 0, 0))
			return -1;
	}
	return 0;
}

/*
 * Reduce the bounding set while we still have CAP_SETPCAP. No later execve can regain a dropped
 * capability, even as root or through a set-user-ID program. Each capability is checked separately,
 * so that an error names the one that is missing or unknown to the kernel (EINVAL). See
 * capabilities(7) and PR_CAPBSET_DROP(2const).
 */
int step_bounding(struct task *task, int32_t *arg)
{
	if (!(task->plan->flags & LOWSUPER_HAS_CAPS))
		return task->plan->flags & LOWSUPER_DROPS_DEVICE_CAPS ? drop_device_caps(arg) : 0;
	for (int cap = 0; cap < CAPS; cap++) {
		const int present = prctl(PR_CAPBSET_READ, cap, 0, 0, 0);

		*arg = cap;
		if (keeps_cap(task->plan, cap)) {
			if (present < 0)
				return -1;
			if (!present && !(task->plan->flags & LOWSUPER_CAPS_ARE_LIMIT)) {
				errno = EPERM;
				return -1;
			}
		} else if (present > 0 && prctl(PR_CAPBSET_DROP, cap, 0, 0, 0)) {
			return -1;
		}
	}
	return 0;
}

/*
 * Preserve the permitted set across the change of user, because step_caps() and filter.c need it.
 * execve clears this flag. See PR_SET_KEEPCAPS(2const).
 */
int step_keep_caps(struct task *task, int32_t *arg)
{
	const struct lowsuper_plan *plan = task->plan;

	*arg = -1;
	if (!plan->filter &&
	    (!(plan->flags & LOWSUPER_HAS_CAPS) || !(plan->caps[0] | plan->caps[1])))
		return 0;
	return prctl(PR_SET_KEEPCAPS, 1, 0, 0, 0);
}

/* Set the groups before the UID, whose change drops CAP_SETGID. See setgroups(2). */
int step_setgroups(struct task *task, int32_t *arg)
{
	(void)arg;
	if (!(task->plan->flags & LOWSUPER_HAS_GROUPS))
		return 0;
	return setgroups(task->plan->groups, task->groups);
}

/* Verify the result: the kernel treats -1 as "unchanged", which would keep root's group. */
int step_setresgid(struct task *task, int32_t *arg)
{
	const gid_t gid = task->plan->gid;
	gid_t real, effective, saved;

	(void)arg;
	if (!(task->plan->flags & LOWSUPER_HAS_GID))
		return 0;
	if (setresgid(gid, gid, gid) || getresgid(&real, &effective, &saved))
		return -1;
	if (real == gid && effective == gid && saved == gid)
		return 0;
	errno = EINVAL;
	return -1;
}

/* See setresuid(2), capabilities(7): leaving uid 0 empties the capability sets. */
int step_setresuid(struct task *task, int32_t *arg)
{
	const uid_t uid = task->plan->uid;
	uid_t real, effective, saved;

	(void)arg;
	if (!(task->plan->flags & LOWSUPER_HAS_UID))
		return 0;
	if (set_user(uid) || getresuid(&real, &effective, &saved))
		return -1;
	if (real == uid && effective == uid && saved == uid)
		return 0;
	errno = EINVAL;
	return -1;
}

/*
 * Set the capability sets. This follows the change of user, which clears the effective and ambient
 * sets. A non-root user keeps only ambient capabilities across execve, and those must also be
 * permitted and inheritable. The result is verified. See capset(2) and PR_CAP_AMBIENT(2const).
 *
 * CAP_SYS_ADMIN stays permitted, but not effective, if filter.c needs it. The daemon does not get
 * it, because it is not in the ambient, inheritable or bounding set.
 */
int step_caps(struct task *task, int32_t *arg)
{
	struct __user_cap_header_struct header = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct sets[2], actual[2];
	const struct lowsuper_plan *plan = task->plan;
	uint32_t permitted[2];

	if (!(plan->flags & LOWSUPER_HAS_CAPS))
		return 0;
	*arg = -1;
	if (syscall(SYS_capget, &header, actual))
		return -1;
	if (plan->flags & LOWSUPER_CAPS_ARE_LIMIT) {
		/* With nothing inheritable, execve gives root the bounding set and others nothing. */
		actual[0].inheritable = actual[1].inheritable = 0;
		return (int)syscall(SYS_capset, &header, actual);
	}
	for (int cap = 0; cap < CAPS; cap++)
		if (keeps_cap(plan, cap) && !(actual[cap / 32].permitted >> cap % 32 & 1)) {
			*arg = cap;
			errno = EPERM;
			return -1;
		}
	for (int i = 0; i < 2; i++) {
		const uint32_t extra = i || !plan->filter ? 0 : 1u << CAP_SYS_ADMIN;

		permitted[i] = plan->caps[i] | (actual[i].permitted & extra);
		sets[i] = (struct __user_cap_data_struct){ plan->caps[i], permitted[i],
							   plan->caps[i] };
	}
	if (syscall(SYS_capset, &header, sets) ||
	    prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0))
		return -1;
	for (int cap = 0; cap < CAPS; cap++) {
		*arg = cap;
		if (keeps_cap(plan, cap) && prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, cap, 0, 0))
			return -1;
	}
	*arg = -1;
	if (syscall(SYS_capget, &header, actual))
		return -1;
	for (int i = 0; i < 2; i++)
		if (actual[i].effective != plan->caps[i] || actual[i].permitted != permitted[i] ||
		    actual[i].inheritable != plan->caps[i]) {
			errno = EINVAL;
			return -1;
		}
	return 0;
}
