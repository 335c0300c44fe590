/*
 * Preloaded under valgrind, which lacks pidfds and the new mount API, so that a master can run.
 * See tests/support/run_cost.py.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/sched.h>
#include <stdarg.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>
#include <valgrind/valgrind.h>

extern pid_t __fork(void);
extern int __clone(int (*run)(void *), void *stack, int flags, void *argument, ...);

/* Runs on the real CPU, which has no thread-local storage and so no errno. */
static long call_kernel(long thread, long number, const long *a)
{
	register long r10 __asm__("r10") = a[3];
	register long r8 __asm__("r8") = a[4];
	register long r9 __asm__("r9") = a[5];

	(void)thread;
	__asm__ volatile("syscall"
		: "+a"(number)
		: "D"(a[0]), "S"(a[1]), "d"(a[2]), "r"(r10), "r"(r8), "r"(r9)
		: "rcx", "r11", "memory");
	return number;
}

long syscall(long number, ...)
{
	long arguments[6], result;
	va_list list;

	va_start(list, number);
	for (int i = 0; i < 6; i++)
		arguments[i] = va_arg(list, long);
	va_end(list);
	/* valgrind keeps close_range(2) from closing its own descriptors. */
	if (!RUNNING_ON_VALGRIND || number == SYS_close_range ||
	    (number < SYS_pidfd_send_signal && number != SYS_execveat))
		result = call_kernel(0, number, arguments);
	else
		result = (long)VALGRIND_NON_SIMD_CALL2(call_kernel, number, arguments);
	if (result >= 0)
		return result;
	errno = (int)-result;
	return -1;
}

/* The clone(2) of csrc/common/spawn.c, without new namespaces. */
int clone(int (*run)(void *), void *stack, int flags, void *argument, int *pidfd)
{
	pid_t pid;

	if (!(flags & CLONE_PIDFD))
		return __clone(run, stack, flags, argument);
	pid = __fork();
	if (pid == 0)
		_exit(run(argument));
	*pidfd = (int)syscall(SYS_pidfd_open, pid, 0);
	return pid;
}

/* A child inherits its parent's count. A grandchild that exits at once reports that part. */
pid_t fork(void)
{
	pid_t pid = __fork();

	if (pid == 0) {
		pid_t reporter = __fork();

		if (reporter == 0) {
			VALGRIND_PRINTF("reports for %d\n", getppid());
			_exit(0);
		}
		waitpid(reporter, NULL, 0);
	}
	return pid;
}
