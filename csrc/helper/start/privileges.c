/* Steps that set the daemon's user, groups and capabilities. */
#define _GNU_SOURCE
#include <errno.h>
#include <grp.h>
#include <linux/capability.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

#define CAPS 64

static int keeps_cap(const struct lowsuper_plan *plan, int cap)
{
	return (int)(plan->caps[cap / 32] >> cap % 32 & 1);
}

/*
 * The bounding set, while we still have CAP_SETPCAP: what is not in it comes back by no execve, of
 * a set-user-ID program or by root, that the daemon or its children ever make. Each is looked at,
 * so that one that is missing, or that this kernel does not know (EINVAL), is named.
 * See capabilities(7), PR_CAPBSET_DROP(2const).
 */
int step_bounding(struct task *task, int32_t *arg)
{
	if (!(task->plan->flags & LOWSUPER_HAS_CAPS))
		return 0;
	for (int cap = 0; cap < CAPS; cap++) {
		const int has = prctl(PR_CAPBSET_READ, cap, 0, 0, 0);

		*arg = cap;
		if (keeps_cap(task->plan, cap)) {
			if (has < 0)
				return -1;
			if (!has) {
				errno = EPERM;
				return -1;
			}
		} else if (has > 0 && prctl(PR_CAPBSET_DROP, cap, 0, 0, 0)) {
			return -1;
		}
	}
	return 0;
}

/*
 * Leaving uid 0 would empty the permitted set, out of which step_caps takes what is kept, and
 * filter.c what it needs. The execve ends this. See PR_SET_KEEPCAPS(2const).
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

/* Groups before the uid, which takes the right to change them away. See setgroups(2). */
int step_setgroups(struct task *task, int32_t *arg)
{
	(void)arg;
	if (!(task->plan->flags & LOWSUPER_HAS_GROUPS))
		return 0;
	return setgroups(task->plan->groups, task->groups);
}

/* Read back: -1 means "do not change" to the kernel, and root must not stay by mistake. */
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
	if (setresuid(uid, uid, uid) || getresuid(&real, &effective, &saved))
		return -1;
	if (real == uid && effective == uid && saved == uid)
		return 0;
	errno = EINVAL;
	return -1;
}

/*
 * After the uid, whose change empties the effective and the ambient set. All sets become what is
 * kept: the ambient one lets a user other than root have it after the execve, and needs it to be
 * permitted and inheritable. Read back, as with the uid. See capset(2), PR_CAP_AMBIENT(2const).
 *
 * What filter.c needs stays permitted, but not effective. The daemon does not get it, as it is
 * neither ambient nor inheritable, nor in the bounding set.
 */
int step_caps(struct task *task, int32_t *arg)
{
	struct __user_cap_header_struct header = { .version = _LINUX_CAPABILITY_VERSION_3 };
	struct __user_cap_data_struct sets[2], found[2];
	const struct lowsuper_plan *plan = task->plan;
	uint32_t permitted[2];

	if (!(plan->flags & LOWSUPER_HAS_CAPS))
		return 0;
	*arg = -1;
	if (syscall(SYS_capget, &header, found))
		return -1;
	for (int cap = 0; cap < CAPS; cap++)
		if (keeps_cap(plan, cap) && !(found[cap / 32].permitted >> cap % 32 & 1)) {
			*arg = cap;
			errno = EPERM;
			return -1;
		}
	for (int i = 0; i < 2; i++) {
		const uint32_t more = i || !plan->filter ? 0 : 1u << CAP_SYS_ADMIN;

		permitted[i] = plan->caps[i] | (found[i].permitted & more);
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
	if (syscall(SYS_capget, &header, found))
		return -1;
	for (int i = 0; i < 2; i++)
		if (found[i].effective != plan->caps[i] || found[i].permitted != permitted[i] ||
		    found[i].inheritable != plan->caps[i]) {
			errno = EINVAL;
			return -1;
		}
	return 0;
}
