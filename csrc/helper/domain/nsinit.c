/*
 * PID 1 of a daemon's private PID namespace. If the daemon itself were PID 1, it would have to reap
 * orphans and would ignore every signal without a handler, including SIGTERM. When this process
 * exits, the kernel kills all other processes in the namespace. /proc is not required. See
 * pid_namespaces(7).
 */
#define _GNU_SOURCE
#include <poll.h>
#include <signal.h>
#include <stddef.h>
#include <sys/prctl.h>
#include <sys/wait.h>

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

/*
 * A reload command that has joined the namespace may have started the daemon's successor, which
 * becomes our child only when the command exits. Our own exit would kill both, so allow up to one
 * second while the namespace has other processes.
 */
static int await_orphan(void)
{
	for (int i = 0; i < 100 && !kill(-1, 0); i++) {
		siginfo_t info;

		if (!waitid(P_ALL, 0, &info, WEXITED | WNOHANG | WNOWAIT | __WALL))
			return 1;
		poll(NULL, 0, 10);
	}
	return 0;
}

void nsinit_run(struct task *task)
{
	static const struct keeper keeper = {
		.name = "lowsuper-nsinit",
		.forward_signals = 1,
		.kill_all = kill_all,
		.signal_all = signal_all,
		.await_orphan = await_orphan,
	};

	/*
	 * SIGKILL from an ancestor namespace terminates even PID 1. If the master has already died,
	 * the first poll of its pidfd detects that. The daemon does not inherit this setting.
	 */
	if (task->plan->flags & LOWSUPER_DIES_WITH_MASTER)
		prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0);
	keeper_run(task, &keeper);
}
