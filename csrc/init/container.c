/*
 * The first program of a container: it runs one command, passes signals on to it, reaps, and ends
 * with its exit code once everything else has ended, too. Where it is not the init of its own pid
 * namespace it is a subreaper, and touches nothing but what is below it.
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

#define GIVE_UP_MS 3000			/* after SIGKILL: what is left hangs in the kernel */

struct entry {
	const struct command_options *options;
	int is_init;			/* of its pid namespace, and so of everyone in there */
	pid_t group;			/* our process group; 0: it is of another pid namespace */
	pid_t command;			/* 0: it has ended */
	int status;			/* raw, then */
	int killing;			/* what is left */
};

/* Let the process group `to` have the terminal, if `from` has it. SIGTTOU is blocked. */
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
 * A process group of its own, as a shell gives it, so that ^C and ^Z at the terminal are for the
 * command alone. Without a group to take the terminal back it stays in ours.
 */
static void start_command(struct entry *entry, char **envp, const sigset_t *mask)
{
	char **const argv = entry->options->command;
	int err;

	entry->command = fork();
	if (entry->command < 0) {
		say(STDERR_FILENO, "cannot start a process: ", strerror(errno), NULL);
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

/* -1 is everyone in the pid namespace, and so for its init alone. */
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

/* After a stop: the terminal is ours again, if the shell gave it to us. */
static void continue_command(const struct entry *entry)
{
	pass_terminal(entry->group, entry->command);
	kill(-entry->command, SIGCONT); /* as ^Z stopped them all */
}

/*
 * Job control: stopped as the command is, we wake the shell that started us, and its `fg` wakes us. Not
 * for SIGSTOP, after which SIGCONT may come to the command alone. Where no shell could continue us the
 * kernel does not let these signals stop us: an init, or the first program of a terminal (ssh -t).
 * There nobody would continue what ^Z stopped, either, and so it goes on.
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

	/* What the terminal sends to our group the command has got, if it is in there. */
	if (!signo || info->si_signo == SIGCHLD || (!entry->group && info->si_code == SI_KERNEL))
		return;
	tell(entry, "passes on signal ", signo);
	if (!entry->command || (entry->options->to_group && !entry->group))
		signal_others(entry, signo);
	else if (signo == SIGCONT && entry->group)
		continue_command(entry);
	else
		kill(entry->options->to_group ? -entry->command : entry->command, signo);
}

/* Returns whether there is a child left. */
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
	/* What those leave whom we killed is our child now. */
	if (entry->killing && pid == 0)
		signal_others(entry, SIGKILL);
	return pid == 0;
}

/*
 * Pass signals on and reap: until the command has ended, or with `until_ms` until nothing is left,
 * but no longer than that.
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
		say(STDERR_FILENO, "no signal for the parent's death: ", strerror(errno), NULL);
	if (!entry.is_init && prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0))
		say(STDERR_FILENO, "cannot be a subreaper: ", strerror(errno), NULL);
	start_command(&entry, envp, mask);
	tell(&entry, "started the command as pid ", entry.command);
	serve(&entry, 0);
	if (reap(&entry)) { /* else there is nobody to look for in all of /proc */
		tell(&entry, "ends what is left, within ms: ", options->grace_ms);
		signal_others(&entry, SIGTERM);
		signal_others(&entry, SIGCONT);
		serve(&entry, now_ms() + options->grace_ms);
		entry.killing = 1;
		serve(&entry, now_ms() + GIVE_UP_MS);
	}
	code = WIFSIGNALED(entry.status) ? 128 + WTERMSIG(entry.status) : WEXITSTATUS(entry.status);
	_exit(options->is_success[code] ? 0 : code);
}
