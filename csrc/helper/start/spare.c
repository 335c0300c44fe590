/*
 * What the next process of a daemon is until then: it has its cgroup and its plan, and waits for a
 * word of the master. The steps come after that, so what they look up (the program, its directory,
 * its log) is as it is then. Without a master, or when the master has no use for it, it ends.
 */
#define _GNU_SOURCE
#include <poll.h>
#include <signal.h>
#include <stdint.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "helper/helper.h"

/*
 * Signals have been blocked since stage 1, and are as they will be for the daemon. Those that came
 * meanwhile were for nobody: to ignore one drops it. See sigaction(2).
 */
static void drop_signals(void)
{
	/* The handler comes first in every layout of the kernel's struct. */
	static const uintptr_t ignore[8] = { 1 }, standard[8];
	uint64_t pending = 0;

	syscall(SYS_rt_sigpending, &pending, sizeof pending);
	for (int signo = 1; pending; signo++, pending >>= 1)
		if (pending & 1) {
			syscall(SYS_rt_sigaction, signo, ignore, NULL, sizeof pending);
			syscall(SYS_rt_sigaction, signo, standard, NULL, sizeof pending);
		}
}

void spare_run(struct task *task)
{
	struct pollfd master = { .fd = task->head.channel_fd, .events = POLLIN };
	char word;

	prctl(PR_SET_NAME, "lowsuper-spare", 0, 0, 0);
	child_begin(task);
	while (poll(&master, 1, -1) < 0)
		;
	if (read(master.fd, &word, sizeof word) != (ssize_t)sizeof word)
		_exit(0);
	close(master.fd);
	drop_signals();
	child_run(task);
}
