/*
 * PID 1 of a daemon's private PID namespace. If the daemon itself were PID 1, it would have to reap
 * orphans and would ignore every signal without a handler, including SIGTERM. When this process
 * exits, the kernel kills all other processes in the namespace. /proc is not required. See
 * pid_namespaces(7).
 */
#define _GNU_SOURCE
#include <signal.h>
#include <sys/prctl.h>

#include "helper/helper.h"
#include "protocol/plan.h"

/* kill(-1) signals every process in the namespace except PID 1. */
static void kill_all(void)
{
	kill(-1, SIGKILL);
}

static void signal_all(int signo)
{
	kill(-1, signo);
}

void nsinit_run(struct task *task)
{
	static const struct keeper keeper = {
		.name = "lowsuper-nsinit",
		.forward_signals = 1,
		.kill_all = kill_all,
		.signal_all = signal_all,
	};

	/*
	 * SIGKILL from an ancestor namespace terminates even PID 1. If the master has already died,
	 * the first poll of its pidfd detects that. The daemon does not inherit this setting.
	 */
	if (task->plan->flags & LOWSUPER_DIES_WITH_MASTER)
		prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0);
	keeper_run(task, &keeper);
}
