/*
 * Container init: run one command, forward signals to it and reap orphans. Exit with the command's
 * status once all other processes have exited. When it is not PID 1, this process acts as a
 * subreaper and signals only its own descendants.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "common/subtree.h"
#include "common/syscalls.h"
#include "init/init.h"

#define GIVE_UP_MS 3000			/* survivors of SIGKILL are stuck in the kernel */

struct entry {
	const struct command_options *options;
	int is_init;			/* running as PID 1 of the PID namespace */
	pid_t group;			/* our process group; 0 if outside the PID namespace */
	pid_t command;			/* 0 after the command has exited */
	int status;			/* raw wait status of the command */
	int killing;			/* the remaining processes are being sent SIGKILL */
};

/* Make `to` the foreground process group if `from` currently is. SIGTTOU is blocked. */
static void pass_terminal(pid_t from, pid_t to)
{
	pid_t holder;

	for (int fd = 0; fd < 3; fd++)
		if (!ioctl(fd, TIOCGPGRP, &holder)) {
			if (holder == from)
				ioctl(fd, TIOCSPGRP, &to);
			return;
		}
}

/*
 * Start the command in a new process group, as a shell does, so that ^C and ^Z reach only the
 * command. If our group is outside the PID namespace, we could not take the terminal back, so the
 * command stays in our group.
 */
static void start_command(struct entry *entry, char **envp, const sigset_t *mask)
{
	char **const argv = entry->options->command;
	int err;

	entry->command = fork();
	if (entry->command < 0) {
		say(STDERR_FILENO, "cannot fork: ", strerror(errno), NULL);
		_exit(125);
	}
	if (entry->group) {
		setpgid(entry->command, 0);
		pass_terminal(entry->group, entry->command ? entry->command : getpid());
	}
	if (entry->command)
		return;
	sigprocmask(SIG_SETMASK, mask, NULL);
	exec_command(argv, envp);
	err = errno;
	say(STDERR_FILENO, argv[0], ": ", strerror(err), NULL);
	_exit(err == ENOENT ? 127 : 126);
}

/* kill(-1) reaches the whole PID namespace, so only PID 1 may use it. */
static void signal_others(const struct entry *entry, int signo)
{
	if (entry->is_init)
		kill(-1, signo);
	else if (signo == SIGKILL)
		kill_children();
	else
		signal_below_us(signo);
}

static void tell(const struct entry *entry, const char *what, int64_t number)
{
	if (entry->options->is_verbose)
		say(STDERR_FILENO, what, digits_of(number), NULL);
}

/* Resume the stopped command, giving it the terminal if we are in the foreground. */
static void continue_command(const struct entry *entry)
{
	pass_terminal(entry->group, entry->command);
	kill(-entry->command, SIGCONT); /* ^Z stopped the whole group */
}

/*
 * Job control: when the command stops, stop too, so that the parent shell notices and `fg` resumes
 * both. SIGSTOP is excluded because the matching SIGCONT may be sent only to the command.
 *
 * The kernel discards job control stops for PID 1 and for an orphaned process group (ssh -t). No
 * shell can resume the command in those cases, so undo a ^Z immediately.
 */
static void stop_with_command(const struct entry *entry, int signo)
{
	static const struct timespec at_once;
	sigset_t own, awake;

	if (signo == SIGSTOP)
		return;
	sigemptyset(&own);
	sigaddset(&own, signo);
	sigemptyset(&awake);
	sigaddset(&awake, SIGCONT);
	kill(getpid(), signo);
	sigprocmask(SIG_UNBLOCK, &own, NULL);
	sigprocmask(SIG_BLOCK, &own, NULL);
	if (entry->group && (sigtimedwait(&awake, NULL, &at_once) > 0 || signo == SIGTSTP))
		continue_command(entry);
}

static void pass_signal(const struct entry *entry, const siginfo_t *info)
{
	const int signo = entry->options->passed_as[info->si_signo];

	/* A command in our process group has already received the terminal's signals. */
	if (!signo || info->si_signo == SIGCHLD || (!entry->group && info->si_code == SI_KERNEL))
		return;
	tell(entry, "forwarding signal ", signo);
	if (!entry->command || (entry->options->to_group && !entry->group))
		signal_others(entry, signo);
	else if (signo == SIGCONT && entry->group)
		continue_command(entry);
	else
		kill(entry->options->to_group ? -entry->command : entry->command, signo);
}

/* Reap exited children. Returns whether any child remains. */
static int reap(struct entry *entry)
{
	int status;
	pid_t pid;

	while ((pid = waitpid(-1, &status, WNOHANG | WUNTRACED | __WALL)) > 0) {
		if (pid != entry->command) {
			if (entry->options->tells_reaped)
				say(STDERR_FILENO, "reaped pid ", digits_of(pid), NULL);
			continue;
		}
		if (WIFSTOPPED(status)) {
			stop_with_command(entry, WSTOPSIG(status));
			continue;
		}
		pass_terminal(entry->command, entry->group);
		entry->command = 0;
		entry->status = status;
		if (entry->options->is_verbose)
			say(STDERR_FILENO, "the command", verb_of(status), cause_of(status), NULL);
	}
	/* The children of the killed processes have now been reparented to us. */
	if (entry->killing && pid == 0)
		signal_others(entry, SIGKILL);
	return pid == 0;
}

/*
 * Forward signals and reap children. If `until_ms` is 0, return when the command exits. Otherwise
 * return when no child remains or that deadline passes.
 */
static void serve(struct entry *entry, int64_t until_ms)
{
	siginfo_t info;
	sigset_t all;

	fill_signal_set(&all);
	for (;;) {
		const int is_left = reap(entry);
		const int64_t left_ms = until_ms - now_ms();
		const struct timespec left = { left_ms / 1000, left_ms % 1000 * 1000000 };

		if (until_ms ? !is_left || left_ms <= 0 : !entry->command)
			return;
		if (sigtimedwait(&all, &info, until_ms ? &left : NULL) > 0)
			pass_signal(entry, &info);
	}
}

void run_entry(const struct command_options *options, char **envp, const sigset_t *mask)
{
	struct entry entry = { .options = options, .is_init = getpid() == 1, .group = getpgid(0) };
	int code;

	if (options->death_signal && prctl(PR_SET_PDEATHSIG, options->death_signal, 0, 0, 0))
		say(STDERR_FILENO, "cannot set the parent-death signal: ", strerror(errno), NULL);
	if (!entry.is_init && prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
		say(STDERR_FILENO, "cannot become a subreaper: ", strerror(errno), NULL);
	start_command(&entry, envp, mask);
	tell(&entry, "started the command as pid ", entry.command);
	serve(&entry, 0);
	if (reap(&entry)) { /* avoid scanning /proc if no child remains */
		tell(&entry, "terminating remaining processes; timeout in ms: ", options->grace_ms);
		signal_others(&entry, SIGTERM);
		signal_others(&entry, SIGCONT);
		serve(&entry, now_ms() + options->grace_ms);
		entry.killing = 1;
		serve(&entry, now_ms() + GIVE_UP_MS);
	}
	code = WIFSIGNALED(entry.status) ? 128 + WTERMSIG(entry.status) : WEXITSTATUS(entry.status);
	_exit(options->is_success[code] ? 0 : code);
}
