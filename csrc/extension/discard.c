/*
 * An exiting process releases its memory, which ends CLONE_VFORK, before it closes its descriptors.
 * The parent therefore never waits for a close. An exiting process also ignores SO_LINGER.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "extension/discard.h"

#define CONTROL_SIZE 2048	/* credentials and SCM_MAX_FD descriptors */
#define STACK_SIZE 32768

struct request {
	int fd, size, err;
};

/* The kernel releases descriptors that exceed RLIMIT_NOFILE before recvmsg(2) returns. */
static void prepare_for_descriptors(void)
{
	struct rlimit limit;
	sigset_t alarm_only;

	if (!getrlimit(RLIMIT_NOFILE, &limit)) {
		limit.rlim_cur = limit.rlim_max;
		setrlimit(RLIMIT_NOFILE, &limit);
	}
	signal(SIGALRM, SIG_DFL);
	sigemptyset(&alarm_only);
	sigaddset(&alarm_only, SIGALRM);
	sigprocmask(SIG_UNBLOCK, &alarm_only, NULL);
	alarm(1);
}

static int receive_and_exit(void *argument)
{
	static char bytes[LOWSUPER_DISCARD_MAX], control[CONTROL_SIZE];
	struct request *request = argument;
	struct iovec data = { .iov_base = bytes, .iov_len = (size_t)request->size };
	struct msghdr header = { .msg_iov = &data, .msg_iovlen = 1, .msg_control = control,
				 .msg_controllen = sizeof control };

	prctl(PR_SET_NAME, "lowsuper-close", 0, 0, 0);
	/* A blocked child must not keep the parent's locks and sockets. */
	dup2(request->fd, 0);
	sys_close_range(1, ~0u, 0);
	prepare_for_descriptors();
	request->err = recvmsg(0, &header, MSG_DONTWAIT) < 0 ? errno : 0;
	close(0);
	return 0;
}

int lowsuper_discard(int fd, int size)
{
	static char stack[STACK_SIZE] __attribute__((aligned(16)));
	struct request request = { fd, size, EINTR };
	sigset_t all, old;
	int pid;

	if (size < 0 || size > LOWSUPER_DISCARD_MAX)
		return -EINVAL;
	sigfillset(&all); /* a handler that ran in the child would modify the parent's memory */
	sigprocmask(SIG_SETMASK, &all, &old);
	pid = clone(receive_and_exit, stack + sizeof stack, CLONE_VM | CLONE_VFORK | SIGCHLD,
		    &request);
	if (pid < 0)
		request.err = errno;
	sigprocmask(SIG_SETMASK, &old, NULL);
	return request.err ? -request.err : pid;
}
