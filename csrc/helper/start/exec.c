/* Steps that reset signal dispositions and execute the daemon's program. */
#define _GNU_SOURCE
#include <errno.h>
#include <signal.h>
#include <unistd.h>

#include "common/script.h"
#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

/*
 * Reset ignored signals, which execve preserves; CPython ignores SIGPIPE, for example. The master
 * passes a mask because querying or resetting every signal is slow. The raw system call also
 * accepts the two signals that glibc reserves. An all-zero struct means SIG_DFL on every
 * architecture. See sigaction(2) and signal(7).
 */
int step_signals(struct task *task, int32_t *arg)
{
	static const char default_action[64];

	for (int signo = 1; signo < _NSIG; signo++) {
		if (signo == SIGKILL || signo == SIGSTOP)
			continue;
		if (signo <= 64 && !(task->head.ignored >> (signo - 1) & 1)) /* MIPS has over 64 */
			continue;
		*arg = signo;
		if (syscall(SYS_rt_sigaction, signo, default_action, NULL, _NSIG / 8))
			return -1;
	}
	return 0;
}

/* Ignoring a signal discards a pending instance, even if it is blocked. See sigaction(2). */
static void drop_sigpipe(void)
{
	/* The handler comes first in every layout of the kernel's struct. */
	static const uintptr_t ignore[8] = { 1 };
	uintptr_t previous[8] = { 0 };

	syscall(SYS_rt_sigaction, SIGPIPE, ignore, previous, _NSIG / 8);
	syscall(SYS_rt_sigaction, SIGPIPE, previous, NULL, _NSIG / 8);
}

/*
 * Replace a placeholder in the environment with this process's PID, for sd_watchdog_enabled(3) and
 * sd_listen_fds(3). The master cannot know the PID in advance.
 */
static void fill_pid(char **envp, const char *placeholder)
{
	size_t start = 0;

	while (placeholder[start] != '=')
		start++;
	for (; *envp; envp++) {
		char *text = *envp, digits[12];
		size_t i = 0, count = 0;

		while (placeholder[i] && text[i] == placeholder[i])
			i++;
		if (placeholder[i] || text[i])
			continue;
		for (pid_t pid = getpid(); pid; pid /= 10)
			digits[count++] = (char)('0' + pid % 10);
		for (i = start + 1; count; i++)
			text[i] = digits[--count];
		text[i] = '\0';
	}
}

/* Execute a file, with the plan's shell if it needs one. Sets errno on failure. */
static void exec_file(struct task *task, char *path)
{
	char **const shell_argv = task->argv - 1;

	execve(path, task->argv, task->envp);
	if (errno != ENOEXEC || !task->shell)
		return;
	if (is_plain_script(path)) {
		shell_argv[0] = task->shell;
		shell_argv[1] = path;
		execve(task->shell, shell_argv, task->envp);
	}
	errno = ENOEXEC;
}

/*
 * Try each candidate path as execvp(3) does: skip missing and non-executable files, and report
 * EACCES in preference to ENOENT, but only for a file that exists.
 *
 * A record with err 0 is sent first. End of file after that record tells the master that the exec
 * succeeded; end of file without it means that this process was killed earlier.
 */
int step_execve(struct task *task, int32_t *arg)
{
	static const uint64_t empty_mask[_NSIG / 64];
	int err = ENOENT;

	if (task_report(task, LOWSUPER_STEP_EXECVE, 0, 0))
		drop_sigpipe(); /* the master has died, but the daemon may be meant to outlive it */
	fill_pid(task->envp, "WATCHDOG_PID=0000000000");
	fill_pid(task->envp, "LISTEN_PID=0000000000");
	/* Unblock all signals. From here on, a fatal signal counts as the daemon's exit. */
	syscall(SYS_rt_sigprocmask, SIG_SETMASK, empty_mask, NULL, sizeof empty_mask);
	/* Install the filter last, because it may forbid the system calls of the earlier steps. */
	if (filter_install(task))
		task_fail(task, LOWSUPER_STEP_SECCOMP, errno, 0);
	for (uint32_t i = 0; i < task->plan->programs; i++) {
		exec_file(task, task->programs[i]);
		switch (errno) {
		case EACCES:
			/* A directory of PATH that the user cannot search, as below /root. */
			if (task->plan->programs > 1 && access(task->programs[i], F_OK))
				break;
			*arg = (int32_t)i;
			err = EACCES;
			break;
		case ENOENT:
		case ENOTDIR:
		case ESTALE:
		case ENODEV:
		case ETIMEDOUT:
			if (err != EACCES)
				err = errno;
			break;
		default:
			*arg = (int32_t)i;
			return -1;
		}
	}
	errno = err;
	return -1;
}
