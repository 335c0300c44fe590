/*
 * A spare is a process created in advance for a daemon's next start. It joins its cgroup, reads its
 * plan and waits for one byte from the master. The program, working directory and log file are
 * resolved only after that, so they are up to date. The spare exits if the channel is closed.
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
 * Discard the signals that arrived while the spare was waiting, since they were not meant for the
 * daemon. Ignoring a signal discards a pending instance. See sigaction(2).
 */
static void drop_signals(void)
{
	/* The handler comes first in every layout of the kernel's struct. */
	static const uintptr_t ignore[8] = { 1 }, default_action[8];
	uint64_t pending = 0;

	syscall(SYS_rt_sigpending, &pending, sizeof pending);
	for (int signo = 1; pending; signo++, pending >>= 1)
		if (pending & 1) {
			syscall(SYS_rt_sigaction, signo, ignore, NULL, sizeof pending);
			syscall(SYS_rt_sigaction, signo, default_action, NULL, sizeof pending);
		}
}

void spare_run(struct task *task)
{
	struct pollfd master = { .fd = task->head.channel_fd, .events = POLLIN };
	char byte;

	prctl(PR_SET_NAME, "lowsuper-spare", 0, 0, 0);
	child_prepare(task);
	while (poll(&master, 1, -1) < 0)
		;
	if (read(master.fd, &byte, sizeof byte) != (ssize_t)sizeof byte)
		_exit(0);
	close(master.fd);
	drop_signals();
	child_run(task);
}
