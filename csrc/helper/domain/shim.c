/*
 * A per-daemon subreaper, used when neither PID namespaces nor cgroup v2 are available. The
 * daemon's orphans are reparented to the shim, so all of its processes remain descendants of the
 * shim. See PR_SET_CHILD_SUBREAPER(2const).
 */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/prctl.h>

#include "common/subtree.h"
#include "helper/helper.h"
#include "protocol/plan.h"

void shim_run(struct task *task)
{
	static const struct keeper keeper = {
		.name = "lowsuper-shim",
		.kill_all = kill_children,
		.signal_all = signal_descendants,
	};

	/*
	 * Become a subreaper before the fork. The shim polls the master's pidfd, because a
	 * parent-death SIGKILL would prevent it from killing its descendants. If the shim itself is
	 * killed, the daemon's main process dies by its parent-death signal and the other
	 * descendants are reparented.
	 */
	if (prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
		task_fail(task, LOWSUPER_STEP_FORK, errno, 2);
	keeper_run(task, &keeper);
}
