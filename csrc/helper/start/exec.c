/* Steps that reset signal dispositions and execute the daemon's program. */
#define _GNU_SOURCE
#include <errno.h>
#include <signal.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

/*
 * execve resets handlers but leaves ignored signals ignored, and CPython ignores SIGPIPE. The master
 * says which, since to ask for each or to reset all takes as long as many other steps. The raw
 * call, because glibc's refuses the two signals that it keeps for itself; an action of zeros is
 * the default action in every architecture's layout. See sigaction(2), signal(7).
 */
int step_signals(struct task *task, int32_t *arg)
{
	static const char standard[64];

	for (int signo = 1; signo < _NSIG; signo++) {
		if (signo == SIGKILL || signo == SIGSTOP)
			continue;
		if (signo <= 64 && !(task->head.ignored >> (signo - 1) & 1)) /* MIPS has more */
			continue;
		*arg = signo;
		if (syscall(SYS_rt_sigaction, signo, standard, NULL, _NSIG / 8))
			return -1;
	}
	return 0;
}

/* An ignored signal that is pending is dropped, blocked or not; see sigaction(2). */
static void drop_sigpipe(void)
{
	/* The handler comes first in every layout of the kernel's struct. */
	static const uintptr_t ignore[8] = { 1 }, standard[8];

	syscall(SYS_rt_sigaction, SIGPIPE, ignore, NULL, _NSIG / 8);
	syscall(SYS_rt_sigaction, SIGPIPE, standard, NULL, _NSIG / 8);
}

/*
 * Where the master left room for it: the number that this process has where it is, for
 * sd_watchdog_enabled(3) and sd_listen_fds(3). In a pid namespace nobody but we can know it.
 */
static void fill_pid(char **envp, const char *room)
{
	size_t start = 0;

	while (room[start] != '=')
		start++;
	for (; *envp; envp++) {
		char *text = *envp, digits[12];
		size_t i = 0, count = 0;

		while (room[i] && text[i] == room[i])
			i++;
		if (room[i] || text[i])
			continue;
		for (pid_t pid = getpid(); pid; pid /= 10)
			digits[count++] = (char)('0' + pid % 10);
		for (i = start + 1; count; i++)
			text[i] = digits[--count];
		text[i] = '\0';
	}
}

/*
 * The programs in order, as execvp(3) does with PATH: what is not there, or may not be executed,
 * is passed over, and EACCES is remembered, since "not found" would then be a lie. A file that the
 * kernel does not know (ENOEXEC) is an error and not a shell script.
 *
 * The record with err 0 comes first: end of file after it means that the daemon runs, and end of
 * file without it that this process was killed before.
 */
int step_execve(struct task *task, int32_t *arg)
{
	static const uint64_t none[_NSIG / 64];
	int err = ENOENT;

	if (task_report(task, LOWSUPER_STEP_EXECVE, 0, 0))
		drop_sigpipe(); /* the master died, and this daemon may live on without it */
	fill_pid(task->envp, "WATCHDOG_PID=0000000000");
	fill_pid(task->envp, "LISTEN_PID=0000000000");
	/* All were blocked since stage 1. From here on a signal ends this process as the daemon. */
	syscall(SYS_rt_sigprocmask, SIG_SETMASK, none, NULL, sizeof none);
	/* Last, as it may refuse whatever comes before. */
	if (filter_install(task))
		task_fail(task, LOWSUPER_STEP_SECCOMP, errno, 0);
	for (uint32_t i = 0; i < task->plan->programs; i++) {
		execve(task->programs[i], task->argv, task->envp);
		switch (errno) {
		case EACCES:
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
