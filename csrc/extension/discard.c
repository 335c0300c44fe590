/*
 * An exiting process releases its memory, which ends CLONE_VFORK, before it closes its descriptors.
 * The parent therefore never waits for a close. An exiting process also ignores SO_LINGER.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "extension/discard.h"

#define CONTROL_SIZE 2048	/* credentials and SCM_MAX_FD descriptors */
#define STACK_SIZE 32768
#define ALARM_MS 1000

struct request {
	int fd, size;
	int has_started;	/* stays 0 in the parent if the child has a copy of its memory */
	volatile int *err;	/* in a shared mapping; EINTR until the message has been received */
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
	alarm(ALARM_MS / 1000);
}

static int receive_and_exit(void *argument)
{
	static char bytes[LOWSUPER_DISCARD_MAX], control[CONTROL_SIZE];
	struct request *request = argument;
	struct iovec data = { .iov_base = bytes, .iov_len = (size_t)request->size };
	struct msghdr header = { .msg_iov = &data, .msg_iovlen = 1, .msg_control = control,
				 .msg_controllen = sizeof control };

	request->has_started = 1;
	prctl(PR_SET_NAME, "lowsuper-close", 0, 0, 0);
	/* A blocked child must not keep the parent's locks and sockets. */
	dup2(request->fd, 0);
	sys_close_range(1, ~0u, 0);
	prepare_for_descriptors();
	*request->err = recvmsg(0, &header, MSG_DONTWAIT) < 0 ? errno : 0;
	close(0);
	return 0;
}

/* QEMU's user mode treats CLONE_VM | CLONE_VFORK as a fork, and does not suspend the parent. */
static void wait_for_receipt(const struct request *request)
{
	for (int i = 0; i < ALARM_MS && *request->err == EINTR; i++)
		usleep(1000);
}

int lowsuper_discard(int fd, int size)
{
	static char stack[STACK_SIZE] __attribute__((aligned(16)));
	struct request request = { .fd = fd, .size = size };
	sigset_t all, old;
	int pid, err;

	if (size < 0 || size > LOWSUPER_DISCARD_MAX)
		return -EINVAL;
	request.err = mmap(NULL, sizeof err, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (request.err == MAP_FAILED)
		return -errno;
	*request.err = EINTR;
	sigfillset(&all); /* a handler that ran in the child would modify the parent's memory */
	sigprocmask(SIG_SETMASK, &all, &old);
	pid = clone(receive_and_exit, stack + sizeof stack, CLONE_VM | CLONE_VFORK | SIGCHLD,
		    &request);
	if (pid < 0)
		*request.err = errno;
	else if (!request.has_started)
		wait_for_receipt(&request);
	sigprocmask(SIG_SETMASK, &old, NULL);
	err = *request.err;
	munmap((void *)request.err, sizeof err);
	return err ? -err : pid;
}
