/*
 * Stage 2 of a spawn: from a plan to a daemon. An ordinary single-threaded process with memory of
 * its own runs the table of steps below and execs; a step that fails ends it with one record.
 *
 * To add a step: its number in plan.h, its name in calls.c, a function, and a row in the table.
 * What is a mere number, as a nice value is, needs none: see settings.c.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "common/settings.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

struct step {
	enum lowsuper_step id;
	/* 0, or -1 and errno; sets `arg` to the index of what failed where there are several. */
	int (*run)(struct task *task, int32_t *arg);
};

/*
 * First, before this process can fork: whatever it starts is then in the leaf too. The master
 * holds the pidfd, which covers a kill that comes before. See cgroups(7).
 */
static int step_cgroup(struct task *task, int32_t *arg)
{
	struct pollfd master = { .fd = task->head.master_fd, .events = POLLIN };
	int fd;
	ssize_t written;

	(void)arg;
	if (task->head.leaf_fd < 0)
		return 0;
	fd = openat(task->head.leaf_fd, "cgroup.procs", O_WRONLY | O_CLOEXEC);
	if (fd < 0)
		return -1;
	written = write(fd, "0", 1);
	if (written < 0)
		return -1;
	close(fd);
	/* Race: the next master, who looked for us in the leaf before this, has started another. */
	if (poll(&master, 1, 0) > 0) {
		errno = ESRCH;
		return -1;
	}
	/* A way to the host for whoever is in another root. */
	close(task->head.leaf_fd);
	task->head.leaf_fd = -1;
	return 0;
}

/*
 * A session, and so a process group, of the daemon's own: a ^C at the master's terminal is not
 * for it, and the master can signal its group. See setsid(2).
 */
static int step_setsid(struct task *task, int32_t *arg)
{
	(void)task;
	(void)arg;
	return setsid() < 0 ? -1 : 0;
}

/* While we are still root, and after setsid: see settings.c. */
static int step_settings(struct task *task, int32_t *arg)
{
	for (uint32_t i = 0; i < task->plan->settings; i++)
		if (setting_make(&task->settings[i]))
			task_fail(task, LOWSUPER_STEP_COUNT + task->settings[i].id, errno, *arg);
	return 0;
}

/* As root, like uWSGI: the directory may be closed to the daemon's user. See chdir(2). */
static int step_chdir(struct task *task, int32_t *arg)
{
	(void)arg;
	return task->chdir ? chdir(task->chdir) : 0;
}

/*
 * After the uid, whose change clears it. Race: a parent that died before the prctl sends nothing,
 * so look whether it lives after the prctl. getppid() cannot tell for the master (it is 0 in a new
 * pid namespace), its pidfd can; for a role it can, as we share its namespace.
 * See PR_SET_PDEATHSIG(2const).
 */
static int step_pdeathsig(struct task *task, int32_t *arg)
{
	struct pollfd master = { .fd = task->head.master_fd, .events = POLLIN };

	(void)arg;
	if (!(task->plan->flags & LOWSUPER_DIES_WITH_MASTER))
		return 0;
	if (prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0))
		return -1;
	if (poll(&master, 1, 0) == 0 && (!task->parent || getppid() == task->parent))
		return 0;
	errno = ESRCH;
	return -1;
}

/*
 * What holds the deadline was told of it before this process was cloned. Race: the master, or we,
 * may have been stopped since then, and the kill at the deadline may have found nobody; but we are
 * in our domain by now, so either that kill is still to come, or this sees that it is too late.
 */
static int step_fence(struct task *task, int32_t *arg)
{
	(void)arg;
	if (!task->head.fence_ns || boot_ns() < task->head.fence_ns)
		return 0;
	errno = ETIME;
	return -1;
}

static const struct step enter_steps[] = {
	{ LOWSUPER_STEP_CGROUP, step_cgroup },
};

/* What is the same whenever it is done. */
static const struct step first_steps[] = {
	{ LOWSUPER_STEP_SETSID, step_setsid },
	{ LOWSUPER_STEP_SIGNALS, step_signals },
};

static const struct step daemon_steps[] = {
	{ LOWSUPER_STEP_LOG, step_log },
	{ LOWSUPER_STEP_FDS, step_fds },
	{ LOWSUPER_STEP_TTY, step_tty },
	{ LOWSUPER_STEP_COUNT, step_settings },
	{ LOWSUPER_STEP_NETNS, step_netns },
	{ LOWSUPER_STEP_NAMESPACES, step_namespaces },
	{ LOWSUPER_STEP_HOSTNAME, step_hostname },
	{ LOWSUPER_STEP_SOURCES, step_sources },
	{ LOWSUPER_STEP_ROOT, step_root },
	{ LOWSUPER_STEP_PROC, step_proc },
	{ LOWSUPER_STEP_MOUNTS, step_mounts },
	{ LOWSUPER_STEP_RLIMITS, step_rlimits },
	{ LOWSUPER_STEP_CHDIR, step_chdir },
	{ LOWSUPER_STEP_CAPS, step_bounding },
	{ LOWSUPER_STEP_SETGROUPS, step_setgroups },
	{ LOWSUPER_STEP_SETRESGID, step_setresgid },
	{ LOWSUPER_STEP_CAPS, step_keep_caps },
	{ LOWSUPER_STEP_SETRESUID, step_setresuid },
	{ LOWSUPER_STEP_CAPS, step_caps },
	{ LOWSUPER_STEP_PDEATHSIG, step_pdeathsig },
	{ LOWSUPER_STEP_FENCE, step_fence },
	{ LOWSUPER_STEP_EXECVE, step_execve },
};

static void run_steps(struct task *task, const struct step *steps, size_t count)
{
	for (size_t i = 0; i < count; i++) {
		int32_t arg = 0;

		if (steps[i].run(task, &arg))
			task_fail(task, steps[i].id, errno, arg);
	}
}

void child_enter(struct task *task)
{
	run_steps(task, enter_steps, sizeof enter_steps / sizeof *enter_steps);
}

void child_begin(struct task *task)
{
	run_steps(task, first_steps, sizeof first_steps / sizeof *first_steps);
	task->has_begun = 1;
}

void child_run(struct task *task)
{
	if (!task->has_begun)
		child_begin(task);
	run_steps(task, daemon_steps, sizeof daemon_steps / sizeof *daemon_steps);
	_exit(127);
}
