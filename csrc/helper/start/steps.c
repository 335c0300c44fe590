/*
 * Stage 2 of a spawn: the helper runs the setup steps in the tables below and executes the daemon.
 * If a step fails, the helper writes an error record and exits.
 *
 * To add a step, add its number to plan.h, its name to calls.c, a function and a table row. A
 * single numeric attribute, such as the nice value, belongs in settings.c instead.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <sys/fsuid.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "common/settings.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

struct step {
	enum lowsuper_step id;
	/* Returns 0, or -1 and errno. A step with several items sets `*arg` to the failed one. */
	int (*run)(struct task *task, int32_t *arg);
};

/*
 * Join the cgroup before any fork, so that all descendants are in it. Until then the master can
 * kill this process through its pidfd. See cgroups(7).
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
	/*
	 * Race: if the master died, its successor may have found the cgroup empty and started
	 * another copy of the daemon.
	 */
	if (poll(&master, 1, 0) > 0) {
		errno = ESRCH;
		return -1;
	}
	/* This descriptor would allow an escape from a changed root directory. */
	close(task->head.leaf_fd);
	task->head.leaf_fd = -1;
	return 0;
}

/*
 * Give the daemon its own session and process group, so that it does not receive a ^C from the
 * master's terminal and the master can signal the group. See setsid(2).
 */
static int step_setsid(struct task *task, int32_t *arg)
{
	(void)task;
	(void)arg;
	return setsid() < 0 ? -1 : 0;
}

/* This step must run as root and after setsid; see settings.c. */
static int step_settings(struct task *task, int32_t *arg)
{
	for (uint32_t i = 0; i < task->plan->settings; i++)
		if (setting_apply(&task->settings[i]))
			task_fail(task, LOWSUPER_STEP_COUNT + task->settings[i].id, errno, *arg);
	return 0;
}

/* Returns 0 or an errno. In a container, a link to /proc/PID/root must not lead outside. */
static int enter_directory(struct task *task)
{
	const int is_confined = task->root || task_joins(task, CLONE_NEWNS);
	const int use = LOWSUPER_PATH_SEARCH | (is_confined ? LOWSUPER_PATH_NO_MAGIC : 0);
	const int fd = task_open(task, task->chdir, use, O_PATH, 0);
	int error;

	if (fd < 0)
		return errno;
	error = fchdir(fd) ? errno : 0;
	close(fd);
	return error;
}

/*
 * Change directory as root, like uWSGI, because the daemon's user may lack access. On NFS with
 * root_squash, only that user may have it. The second attempt changes only the file system IDs,
 * because the path policy trusts the links of the effective user. See setfsuid(2).
 */
static int step_chdir(struct task *task, int32_t *arg)
{
	const struct lowsuper_plan *plan = task->plan;
	int error = task->chdir ? enter_directory(task) : 0;

	if (error == EACCES && plan->flags & LOWSUPER_HAS_UID && !step_setgroups(task, arg)) {
		setfsgid(plan->flags & LOWSUPER_HAS_GID ? plan->gid : getegid());
		setfsuid(plan->uid);
		error = enter_directory(task);
		setfsuid(geteuid());
		setfsgid(getegid());
	}
	errno = error;
	return error ? -1 : 0;
}

/*
 * Set the parent-death signal after the change of user, which clears it. No signal is sent if the
 * parent has already died, so check afterwards. The master is checked through its pidfd, because
 * getppid() returns 0 in a new PID namespace. A keeper shares our namespace, so getppid() works for
 * it. See PR_SET_PDEATHSIG(2const).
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
 * Refuse to start after the fence deadline. If the master or this process was delayed, the kill at
 * the deadline may have found an empty domain. We are in the domain now, so either that kill is
 * still to come or this check fails.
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

/* Steps whose result does not depend on when they run, so a spare runs them in advance. */
static const struct step first_steps[] = {
	{ LOWSUPER_STEP_SETSID, step_setsid },
	{ LOWSUPER_STEP_SIGNALS, step_signals },
};

/* The order matters. The reasons are in the comments on the functions. */
static const struct step daemon_steps[] = {
	{ LOWSUPER_STEP_LOG, step_log },
	{ LOWSUPER_STEP_FDS, step_fds },
	{ LOWSUPER_STEP_FDS, step_null_device },
	{ LOWSUPER_STEP_TTY, step_tty },
	{ LOWSUPER_STEP_COUNT, step_settings },
	{ LOWSUPER_STEP_JOIN, step_join },
	{ LOWSUPER_STEP_NETNS, step_netns },
	{ LOWSUPER_STEP_NAMESPACES, step_namespaces },
	{ LOWSUPER_STEP_HOSTNAME, step_hostname },
	{ LOWSUPER_STEP_SOURCES, step_sources },
	{ LOWSUPER_STEP_ROOT, step_root },
	{ LOWSUPER_STEP_PROC, step_proc },
	{ LOWSUPER_STEP_MOUNTS, step_mounts },
	{ LOWSUPER_STEP_REAPER, step_reaper },
	{ LOWSUPER_STEP_CHDIR, step_chdir },
	{ LOWSUPER_STEP_RLIMITS, step_rlimits },
	{ LOWSUPER_STEP_CAPS, step_bounding },
	{ LOWSUPER_STEP_SETGROUPS, step_setgroups },
	{ LOWSUPER_STEP_SETRESGID, step_setresgid },
	{ LOWSUPER_STEP_CAPS, step_keep_caps },
	{ LOWSUPER_STEP_SETRESUID, step_setresuid },
	{ LOWSUPER_STEP_CAPS, step_caps },
};

/* These run in the process that executes the program, which may be new; see child_run(). */
static const struct step last_steps[] = {
	{ LOWSUPER_STEP_TTY, step_pty },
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

void child_prepare(struct task *task)
{
	run_steps(task, first_steps, sizeof first_steps / sizeof *first_steps);
	task->is_prepared = 1;
}

static _Noreturn void finish(struct task *task)
{
	run_steps(task, last_steps, sizeof last_steps / sizeof *last_steps);
	_exit(127);
}

static int finish_in_new_session(void *task)
{
	static const struct step steps[] = {
		{ LOWSUPER_STEP_SETSID, step_setsid },
		{ LOWSUPER_STEP_RLIMITS, step_process_limit },
	};

	run_steps(task, steps, sizeof steps / sizeof *steps);
	finish(task);
}

void child_run(struct task *task)
{
	if (!task->is_prepared)
		child_prepare(task);
	run_steps(task, daemon_steps, sizeof daemon_steps / sizeof *daemon_steps);
	/* Joining a PID namespace affects only the caller's later children. See setns(2). */
	if (task_joins(task, CLONE_NEWPID) &&
	    continue_in_pid_namespace(task, finish_in_new_session))
		task_fail(task, LOWSUPER_STEP_JOIN, errno, CLONE_NEWPID);
	finish(task);
}
