/*
 * orphans N: create N orphans, in batches whose members exit simultaneously.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <sched.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

#define CROWD 250
#define STACK 4096

static char stacks[CROWD][STACK] __attribute__((aligned(64)));
static int ends[2];

static int wait_for_the_end(void *unused)
{
	char byte;

	(void)unused;
	_exit(read(ends[0], &byte, 1) != 0);
}

/* At the process limit, wait for exited processes to be reaped. */
static int is_full(int result)
{
	if (result >= 0 || errno != EAGAIN)
		return 0;
	usleep(1000);
	return 1;
}

int main(int argc, char **argv)
{
	signal(SIGCHLD, SIG_DFL);
	for (int left = argc > 1 ? atoi(argv[1]) : 0; left > 0; left -= CROWD) {
		int parent, child;

		if (pipe(ends))
			return 1;
		do
			parent = fork();
		while (is_full(parent));
		if (parent == 0) {
			close(ends[1]);
			for (int i = 0; i < CROWD && i < left; i++) {
				do
					child = clone(wait_for_the_end, stacks[i] + STACK,
						      CLONE_VM | SIGCHLD, NULL);
				while (is_full(child));
				if (child < 0)
					_exit(1);
			}
			_exit(0);
		}
		int status = 1;

		if (parent < 0 || waitpid(parent, &status, 0) < 0 || status)
			return 1;
		close(ends[0]);
		close(ends[1]); /* the orphaned batch exits */
	}
	return 0;
}
