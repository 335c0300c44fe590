/*
 * Container init: run one command, forward signals to it and reap orphans. Exit with the command's
 * status once all other processes have exited. When it is not PID 1, this process acts as a
 * subreaper and signals only its own descendants.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "common/subtree.h"
#include "common/syscalls.h"
#include "common/timespec.h"
#include "init/init.h"

#define KILL_WAIT_MS 3000		/* survivors of SIGKILL are stuck in the kernel */

struct container_state {
	const struct container_options *options;
	int is_init;			/* running as PID 1 of the PID namespace */
	pid_t group;			/* our process group; 0 if outside the PID namespace */
	pid_t command;			/* 0 after the command has exited */
	int status;			/* raw wait status of the command */
	int killing;			/* the remaining processes are being sent SIGKILL */
};

/* Make `to` the foreground process group if `from` currently is. SIGTTOU is blocked. */
static void set_foreground(pid_t from, pid_t to)
{
	pid_t foreground;

	for (int fd = 0; fd < 3; fd++)
		if (!ioctl(fd, TIOCGPGRP, &foreground)) {
			if (foreground == from)
				ioctl(fd, TIOCSPGRP, &to);
			return;
		}
}

/*
 * Start the command in a new process group, as a shell does, so that ^C and ^Z reach only the
 * command. If our group is outside the PID namespace, we could not take the terminal back, so the
 * command stays in our group.
 */
static void start_command(struct container_state *state, char **envp, const sigset_t *mask)
{
	char **const argv = state->options->command;
	int err;

	state->command = fork();
	if (state->command < 0) {
		log_line(STDERR_FILENO, "cannot fork: ", strerror(errno), NULL);
		_exit(EXIT_FAILED);
	}
	if (state->group) {
		setpgid(state->command, 0);
		set_foreground(state->group, state->command ? state->command : getpid());
	}
	if (state->command)
		return;
	sigprocmask(SIG_SETMASK, mask, NULL);
	exec_command(argv, envp);
	err = errno;
	log_line(STDERR_FILENO, argv[0], ": ", strerror(err), NULL);
	_exit(err == ENOENT ? 127 : 126);
}

/* kill(-1) reaches the whole PID namespace, so only PID 1 may use it. */
static void signal_others(const struct container_state *state, int signo)
{
	if (state->is_init)
		kill(-1, signo);
	else if (signo == SIGKILL)
		kill_children();
	else
		signal_descendants(signo);
}

static void log_verbose(const struct container_state *state, const char *text, int64_t number)
{
	if (state->options->is_verbose)
		log_line(STDERR_FILENO, text, format_number(number), NULL);
}

/* Resume the stopped command, giving it the terminal if we are in the foreground. */
static void continue_command(const struct container_state *state)
{
	set_foreground(state->group, state->command);
	kill(-state->command, SIGCONT); /* ^Z stopped the whole group */
}

/*
 * Job control: when the command stops, stop too, so that the parent shell notices and `fg` resumes
 * both. SIGSTOP is excluded because the matching SIGCONT may be sent only to the command.
 *
 * The kernel discards job control stops for PID 1 and for an orphaned process group (ssh -t). No
 * shell can resume the command in those cases, so undo a ^Z immediately.
 */
static void stop_with_command(const struct container_state *state, int signo)
{
	static const struct timespec no_wait;
	sigset_t stop_set, cont_set;

	if (signo == SIGSTOP)
		return;
	sigemptyset(&stop_set);
	sigaddset(&stop_set, signo);
	sigemptyset(&cont_set);
	sigaddset(&cont_set, SIGCONT);
	kill(getpid(), signo);
	sigprocmask(SIG_UNBLOCK, &stop_set, NULL);
	sigprocmask(SIG_BLOCK, &stop_set, NULL);
	if (state->group && (sigtimedwait(&cont_set, NULL, &no_wait) > 0 || signo == SIGTSTP))
		continue_command(state);
}

static void forward_signal(const struct container_state *state, const siginfo_t *info)
{
	const int signo = state->options->signal_map[info->si_signo];

	/* A command in our process group has already received the terminal's signals. */
	if (!signo || info->si_signo == SIGCHLD || (!state->group && info->si_code == SI_KERNEL))
		return;
	log_verbose(state, "forwarding signal ", signo);
	if (!state->command || (state->options->to_group && !state->group))
		signal_others(state, signo);
	else if (signo == SIGCONT && state->group)
		continue_command(state);
	else
		kill(state->options->to_group ? -state->command : state->command, signo);
}

/* Reap exited children. Returns whether any child remains. */
static int reap(struct container_state *state)
{
	int status;
	pid_t pid;

	while ((pid = waitpid(-1, &status, WNOHANG | WUNTRACED | __WALL)) > 0) {
		if (pid != state->command) {
			if (state->options->log_reaped && !WIFSTOPPED(status))
				log_line(STDERR_FILENO, "reaped pid ", format_number(pid), NULL);
			continue;
		}
		if (WIFSTOPPED(status)) {
			stop_with_command(state, WSTOPSIG(status));
			continue;
		}
		set_foreground(state->command, state->group);
		state->command = 0;
		state->status = status;
		if (state->options->is_verbose)
			log_line(STDERR_FILENO, "the command", status_phrase(status),
				 status_number(status), NULL);
	}
	/* The children of the killed processes have now been reparented to us. */
	if (state->killing && pid == 0)
		signal_others(state, SIGKILL);
	return pid == 0;
}

/*
 * Forward signals and reap children. If `until_ms` is 0, return when the command exits. Otherwise
 * return when no child remains or that deadline passes.
 */
static void supervise(struct container_state *state, int64_t until_ms)
{
	siginfo_t info;
	sigset_t all;

	fill_signal_set(&all);
	for (;;) {
		const int has_children = reap(state);
		const int64_t left_ms = until_ms - now_ms();
		const struct timespec left = to_timespec(MIN(left_ms, INT32_MAX) * 1000000);

		if (until_ms ? !has_children || left_ms <= 0 : !state->command)
			return;
		if (sigtimedwait(&all, &info, until_ms ? &left : NULL) > 0)
			forward_signal(state, &info);
	}
}

void run_container(const struct container_options *options, char **envp, const sigset_t *mask)
{
	struct container_state state =
		{ .options = options, .is_init = getpid() == 1, .group = getpgid(0) };
	int code;

	if (options->death_signal && prctl(PR_SET_PDEATHSIG, options->death_signal, 0, 0, 0))
		log_line(STDERR_FILENO, "cannot set the parent-death signal: ", strerror(errno),
			 NULL);
	if (!state.is_init && prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
		log_line(STDERR_FILENO, "cannot become a subreaper: ", strerror(errno), NULL);
	start_command(&state, envp, mask);
	log_verbose(&state, "started the command as pid ", state.command);
	supervise(&state, 0);
	if (reap(&state)) { /* avoid scanning /proc if no child remains */
		log_verbose(&state, "terminating remaining processes; timeout in ms: ",
			    options->grace_ms);
		signal_others(&state, SIGTERM);
		signal_others(&state, SIGCONT);
		supervise(&state, now_ms() + options->grace_ms);
		state.killing = 1;
		supervise(&state, now_ms() + KILL_WAIT_MS);
	}
	code = WIFSIGNALED(state.status) ? 128 + WTERMSIG(state.status) : WEXITSTATUS(state.status);
	_exit(options->is_success[code] ? 0 : code);
}
