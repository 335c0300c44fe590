/*
 * The subreaper of one daemon, where there is neither a pid namespace nor cgroup v2: orphans of
 * the daemon become our children, so everything that it started is below us until it ends.
 * See PR_SET_CHILD_SUBREAPER(2const).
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
		.signal_all = signal_below_us,
	};

	/*
	 * Before the daemon exists. No parent-death signal here: SIGKILL would leave nobody to
	 * sweep, so the pidfd of the master is watched. Who kills us kills the daemon's first
	 * process, by the parent-death signal of that, and what else is below us goes to init.
	 */
	if (prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
		task_fail(task, LOWSUPER_STEP_FORK, errno, 2);
	keeper_run(task, &keeper);
}
