/*
 * A keeper is an intermediate process between the master and one daemon. It forks the daemon,
 * reports its pidfd and wait status, executes the master's commands, reaps orphans, and exits when
 * the kill domain is empty. The domain is a PID namespace (nsinit.c) or a process subtree (shim.c).
 *
 * The keeper starts with all signals blocked, so none is lost and only SIGKILL can terminate it.
 *
 * It dies with the master unless it has received SURVIVE. A later master has only a pidfd for an
 * orphaned keeper, so an orphan accepts signals as commands. A fence deadline is enforced whether
 * or not the master is alive.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/timerfd.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "common/channel.h"
#include "common/syscalls.h"
#include "helper/helper.h"
#include "protocol/keeper_messages.h"
#include "protocol/plan.h"

struct kept {
	const struct keeper *keeper;
	pid_t daemon;			/* 0 once reaped, because the PID may be reused */
	int status;			/* raw wait status of the reaped daemon */
	int asked;			/* last signal sent to the daemon, or 0 */
	int killing;
	int dies;
	struct pollfd signals;
	struct pollfd channel;
	struct pollfd master;
	struct pollfd fence;		/* deadline timer; fd is -1 until first needed */
};

static void tell(const struct kept *kept, struct lowsuper_message message, int pass_fd)
{
	if (kept->channel.fd >= 0)
		lowsuper_send(kept->channel.fd, &message, sizeof message, pass_fd);
}

static void start_daemon(struct task *task, struct kept *kept)
{
	const pid_t self = getpid();
	int pidfd;

	kept->daemon = fork();
	if (kept->daemon < 0)
		task_fail(task, LOWSUPER_STEP_FORK, errno, 0);
	if (kept->daemon == 0) {
		task->parent = self;
		child_run(task);
	}
	/* The PID cannot have been reused, because only this process can reap the daemon. */
	pidfd = sys_pidfd_open(kept->daemon);
	tell(kept, (struct lowsuper_message){ .op = LOWSUPER_STARTED }, pidfd);
}

static _Noreturn void leave(const struct kept *kept)
{
	_exit(WIFSIGNALED(kept->status) ? 128 + WTERMSIG(kept->status) : WEXITSTATUS(kept->status));
}

static void reap(struct kept *kept)
{
	const pid_t daemon = kept->daemon;
	int status, left;
	pid_t pid;

	/* __WALL includes children whose exit signal is not SIGCHLD. */
	while ((pid = waitpid(-1, &status, WNOHANG | __WALL)) > 0) {
		if (pid == kept->daemon) {
			kept->daemon = 0;
			kept->status = status;
		}
	}
	/* The daemon's orphans are reparented to us, so ECHILD means that the domain is empty. */
	left = !(pid < 0 && errno == ECHILD);
	if (daemon && !kept->daemon)
		tell(kept,
		     (struct lowsuper_message){
			     .op = LOWSUPER_EXITED, .value = kept->status, .left = left,
			     .asked = kept->asked },
		     -1);
	if (!left)
		leave(kept);
	/* The children of the reaped processes have now been reparented to us. */
	if (kept->killing)
		kept->keeper->kill_all();
}

static void kill_domain(struct kept *kept)
{
	kept->killing = 1;
	kept->keeper->kill_all();
}

/*
 * Signal the daemon's process group, as uWSGI does. Signal the daemon separately if it has left
 * that group or not yet created it. Do nothing once it is reaped, since its PID may be reused.
 */
static void signal_daemon(struct kept *kept, int signo)
{
	if (!kept->daemon)
		return;
	kept->asked = signo;
	if (kill(-kept->daemon, signo) || getpgid(kept->daemon) != kept->daemon)
		kill(kept->daemon, signo);
}

/*
 * Stop dying with the master. The daemon's parent-death signal refers to the keeper and remains
 * set. Close the inherited standard error so that its reader gets end of file when the master
 * exits.
 */
static void survive(struct kept *kept)
{
	const int fd = open("/dev/null", O_WRONLY | O_CLOEXEC);

	kept->dies = 0;
	if (kept->master.fd >= 0)
		close(kept->master.fd);
	kept->master.fd = -1;
	prctl(PR_SET_PDEATHSIG, 0, 0, 0, 0);
	if (fd < 0)
		close(STDERR_FILENO);
	else if (fd != STDERR_FILENO && dup2(fd, STDERR_FILENO) >= 0)
		close(fd);
}

/*
 * Set the fence deadline, or clear it if `until_ns` is 0. Few daemons have one, so the timer is
 * created on first use. Returns -1 if the deadline cannot be enforced.
 */
static int set_fence(struct kept *kept, int64_t until_ns)
{
	if (kept->fence.fd < 0 && until_ns)
		kept->fence.fd = timerfd_create(CLOCK_BOOTTIME, TFD_CLOEXEC | TFD_NONBLOCK);
	if (kept->fence.fd < 0)
		return until_ns ? -1 : 0;
	return arm_timer(kept->fence.fd, until_ns);
}

/* Protect the keeper from the OOM killer and from delays, so that it can enforce a deadline. */
static void hold_on(void)
{
	const int fd = open("/proc/self/oom_score_adj", O_WRONLY | O_CLOEXEC);

	if (fd >= 0 && write(fd, "-1000", 5) < 0)
		errno = 0;
	if (fd >= 0)
		close(fd);
	hold_fast();
}

static void change_fence(struct kept *kept, int64_t until_ns)
{
	const int is_first = kept->fence.fd < 0;

	if (set_fence(kept, until_ns))
		kill_domain(kept);
	else if (is_first && kept->fence.fd >= 0)
		hold_on();
}

static void obey(struct kept *kept, const struct lowsuper_message *message)
{
	const int known = message->value > 0 && message->value < _NSIG;

	if (message->op == LOWSUPER_SIGNAL && known)
		signal_daemon(kept, message->value);
	else if (message->op == LOWSUPER_SIGNAL_ALL && known)
		kept->keeper->signal_all(message->value);
	else if (message->op == LOWSUPER_KILL)
		kill_domain(kept);
	else if (message->op == LOWSUPER_SURVIVE)
		survive(kept);
	else if (message->op == LOWSUPER_FENCE)
		change_fence(kept, message->until_ns);
}

static void close_channel(struct kept *kept)
{
	close(kept->channel.fd);
	kept->channel.fd = -1;
	if (kept->dies)
		kill_domain(kept);
}

/* Handle one message from the master. Returns whether a message was received. */
static int read_channel(struct kept *kept)
{
	struct lowsuper_message message;
	int passed_fd;
	const int size = lowsuper_receive(kept->channel.fd, &message, sizeof message, &passed_fd);

	if (passed_fd >= 0)
		close(passed_fd);
	if (size == (int)sizeof message)
		obey(kept, &message);
	else if (size == 0 || (size < 0 && size != -EAGAIN))
		close_channel(kept);
	return size > 0;
}

/* Read the queued messages first: a renewal may have been sent just before the deadline. */
static void fence_falls(struct kept *kept)
{
	uint64_t times;

	while (kept->channel.fd >= 0 && read_channel(kept))
		;
	if (read(kept->fence.fd, &times, sizeof times) == (ssize_t)sizeof times)
		kill_domain(kept);
}

/* Read the queued messages first: the master may have sent SURVIVE just before it exited. */
static void master_is_gone(struct kept *kept)
{
	while (kept->channel.fd >= 0 && read_channel(kept))
		;
	if (kept->master.fd >= 0)
		close(kept->master.fd);
	kept->master.fd = -1;
	if (kept->channel.fd >= 0)
		close_channel(kept);
}

/*
 * Race: the channel may have been closed just before a signal was sent, and we may not have noticed
 * yet. Drain the channel before deciding.
 */
static int is_orphan(struct kept *kept)
{
	while (kept->channel.fd >= 0 && read_channel(kept))
		;
	return kept->channel.fd < 0 && !kept->dies;
}

/*
 * While the daemon is alive, nsinit forwards the signals sent from outside its namespace, whose
 * sender PID is 0 (see pid_namespaces(7)). Otherwise an orphaned keeper treats SIGTERM as
 * SIGNAL_ALL and SIGQUIT as KILL.
 */
static void take_signal(struct kept *kept, const struct signalfd_siginfo *info)
{
	/* Like SIGSTOP, it applies to this process only: a stopped daemon stays stopped. */
	if (info->ssi_signo == SIGCONT)
		return;
	if (info->ssi_signo == SIGCHLD || (kept->keeper->forwards && info->ssi_pid))
		return;
	reap(kept); /* a signal forwarded to a zombie would be lost */
	if (kept->keeper->forwards && kept->daemon)
		kill(kept->daemon, (int)info->ssi_signo);
	else if (info->ssi_signo == SIGTERM && is_orphan(kept))
		kept->keeper->signal_all(SIGTERM);
	else if (info->ssi_signo == SIGQUIT && is_orphan(kept))
		kill_domain(kept);
}

static void read_signals(struct kept *kept)
{
	struct signalfd_siginfo info;

	while (read(kept->signals.fd, &info, sizeof info) == (ssize_t)sizeof info)
		take_signal(kept, &info);
	/*
	 * Always reap: standard signals are not queued, so one SIGCHLD may cover several children.
	 */
	reap(kept);
}

static void set_up(struct task *task, struct kept *kept)
{
	int fds[5];
	sigset_t set;

	prctl(PR_SET_NAME, kept->keeper->name, 0, 0, 0);
	/* Leave the master's process group, or a ^C (si_pid 0) would be forwarded to the daemon. */
	setsid();
	if (chdir("/"))
		return; /* the chdir only avoids keeping a file system busy */
	if (kept->keeper->forwards) {
		fill_signal_set(&set);
	} else {
		/*
		 * Consume these from the start, so that a stale one does not act as a command
		 * later.
		 */
		sigemptyset(&set);
		sigaddset(&set, SIGCHLD);
		sigaddset(&set, SIGTERM);
		sigaddset(&set, SIGQUIT);
	}
	kept->signals.fd = signalfd(-1, &set, SFD_CLOEXEC | SFD_NONBLOCK);
	if (kept->signals.fd < 0)
		task_fail(task, LOWSUPER_STEP_FORK, errno, 1);
	fds[0] = kept->channel.fd;
	fds[1] = kept->master.fd;
	fds[2] = kept->signals.fd;
	fds[3] = STDERR_FILENO;
	fds[4] = kept->fence.fd;
	/* This also closes the error pipe, which must reach end of file when the daemon execs. */
	keep_fds(fds, 5);
	if (kept->fence.fd >= 0)
		hold_on();
}

void keeper_run(struct task *task, const struct keeper *keeper)
{
	struct kept kept = {
		.keeper = keeper,
		.dies = (task->plan->flags & LOWSUPER_DIES_WITH_MASTER) != 0,
		.channel = { .fd = task->head.channel_fd, .events = POLLIN },
		.signals = { .fd = -1, .events = POLLIN },
		.fence = { .fd = -1, .events = POLLIN },
	};

	kept.master = (struct pollfd){ .fd = kept.dies ? task->head.master_fd : -1, .events = POLLIN };
	/* Arm the fence before the fork, so that the daemon never runs without it. */
	if (task->head.fence_ns && boot_ns() >= task->head.fence_ns)
		task_fail(task, LOWSUPER_STEP_FENCE, ETIME, 0);
	if (set_fence(&kept, task->head.fence_ns))
		task_fail(task, LOWSUPER_STEP_FENCE, errno, 0);
	start_daemon(task, &kept);
	set_up(task, &kept);
	for (;;) {
		struct pollfd polled[] = { kept.signals, kept.channel, kept.master, kept.fence };
		/* While killing, retry periodically in case a list of children was incomplete. */
		const int ready = poll(polled, 4, kept.killing ? 50 : -1);

		if (ready < 0)
			continue;
		if (ready == 0 || polled[0].revents)
			read_signals(&kept);
		if (polled[1].revents && kept.channel.fd >= 0)
			read_channel(&kept);
		if (polled[2].revents && kept.master.fd >= 0)
			master_is_gone(&kept);
		if (polled[3].revents)
			fence_falls(&kept);
	}
}
