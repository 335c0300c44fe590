/*
 * What the files of the static program share: the task, which is the plan with its strings found,
 * and the entry point of each role.
 */
#ifndef LOWSUPER_HELPER_H
#define LOWSUPER_HELPER_H

#include <stdint.h>
#include <sys/types.h>

#include "common/settings.h"
#include "protocol/plan.h"

struct task {
	struct lowsuper_head head;
	const struct lowsuper_plan *plan;
	const struct lowsuper_limit *limits;
	struct lowsuper_fd *fds;	/* `fd` is changed while they are moved */
	struct lowsuper_mount *mounts;	/* `fd` is filled in */
	const uint32_t *groups;
	const struct lowsuper_setting *settings;
	const struct sock_filter *filter;
	const char *chdir;
	const char *root;
	const char *hostname;
	const char *netns;
	const char *log;
	int log_fd;			/* -1: none, or not open yet */
	char **programs;
	char **argv;			/* ends with NULL, as envp */
	char **envp;
	char **paths;			/* of the fds without a descriptor, in their order */
	char **mount_paths;		/* source and target of each */
	int has_begun;			/* see child_begin */
	pid_t parent;			/* the role whose child this is, or 0: the master */
};

/* plan.c: read the plan from `fd` and close it. Without a plan to say where, only _exit(127). */
void task_read(struct task *task, int fd);

/* report.c: write one record to the error pipe. Returns 0 or -1. */
int task_report(const struct task *task, enum lowsuper_step step, int err, int32_t arg);

/* report.c: write one error record and exit. */
_Noreturn void task_fail(const struct task *task, enum lowsuper_step step, int err, int32_t arg);

/* steps.c: the steps of the process that was cloned, whatever its role. */
void child_enter(struct task *task);

/* steps.c: the first steps of the daemon's first process, which may be done long before. */
void child_begin(struct task *task);

/* steps.c: the steps of the daemon's first process, the last of which is its execve. */
_Noreturn void child_run(struct task *task);

/*
 * keeper.c: what nsinit and shim have in common. A keeper is the parent of the daemon's first
 * process, outlives it until nothing is left in its domain, and ends with its exit code.
 */
struct keeper {
	const char *name;		/* for the process list: 15 characters */
	int forwards;			/* signals from outside of its namespace go on to the daemon */
	void (*kill_all)(void);		/* SIGKILL, again after every child that was reaped */
	void (*signal_all)(int signo);
};

_Noreturn void keeper_run(struct task *task, const struct keeper *keeper);

/* process.c: close all descriptors but 2 and these (-1: none); sorts them. */
void keep_fds(int *fds, int count);

/* process.c: CLOCK_BOOTTIME, which counts a suspend, in nanoseconds. */
int64_t boot_ns(void);

/* process.c: let a timer of that clock end at `at_ns`; 0 disarms it. */
int arm_timer(int timer_fd, int64_t at_ns);

/* process.c: be in time for a deadline, however busy and short of memory the machine is. */
void hold_fast(void);

/* process.c: be a process without any rights but these (bit n: capability n). */
void drop_rights(uint32_t kept);

/* pipes.c: how many bytes all our pipes together may hold. */
int find_pipes_most(void);

/* The roles, each for the rest of the process's life. */
_Noreturn void nsinit_run(struct task *task);
_Noreturn void shim_run(struct task *task);
_Noreturn void guard_run(struct task *task);
_Noreturn void logger_run(struct task *task);
_Noreturn void tee_run(struct task *task);
_Noreturn void spare_run(struct task *task);

#endif
