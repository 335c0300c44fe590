/* Declarations shared by the helper program: the parsed plan and the entry point of each role. */
#ifndef LOWSUPER_HELPER_H
#define LOWSUPER_HELPER_H

#include <stdint.h>
#include <sys/types.h>

#include "common/settings.h"
#include "common/pathpolicy.h"
#include "protocol/plan.h"

/*
 * The linker sorts sections by name, so a static variable with this attribute follows all others.
 * The small variables, including those of the C library, then occupy one page in each process.
 */
#define LARGE_VARIABLE __attribute__((section(".bss.zzz")))

struct task {
	struct lowsuper_head head;
	const struct lowsuper_plan *plan;
	const struct lowsuper_limit *limits;
	struct lowsuper_fd *fds;	/* step_fds() updates each `fd` */
	struct lowsuper_mount *mounts;	/* step_sources() fills in each `fd` */
	const uint32_t *groups;
	const struct lowsuper_setting *settings;
	const struct sock_filter *filter;
	const struct lowsuper_join *join; /* NULL if no daemon is joined */
	const char *chdir;
	const char *root;
	const char *hostname;
	const char *netns;
	const char *log;
	char *shell;			/* runs a script without #!; NULL: that is an error */
	const char *exposed;		/* as in lowsuper_path; only for the paths of the host */
	int log_fd;			/* -1: none, or not open yet */
	char **programs;
	char **argv;			/* NULL-terminated, like envp; argv[-1] is free */
	char **envp;
	char **paths;			/* one for each entry of `fds` whose `fd` is -1 */
	char **mount_paths;		/* source and target of each mount */
	struct lowsuper_refusal refusal; /* why the last path was refused, if it was */
	int reaper_fd;			/* socket to the reaper, or -1 */
	int is_prepared;		/* child_prepare() has run */
	int is_filtered;		/* the filter is already installed */
	pid_t *successor;		/* shared with the shim; see join.c */
	pid_t parent;			/* PID of the keeper, or 0 if the master is the parent */
};

/* plan.c: read the plan from `fd` and close it. Exits with 127 on failure. */
void task_read(struct task *task, int fd);

/* report.c: write one record to the error pipe. Returns 0 or -1. */
int task_report(const struct task *task, enum lowsuper_step step, int err, int32_t arg);

/* report.c: write one error record and exit. */
_Noreturn void task_fail(const struct task *task, enum lowsuper_step step, int err, int32_t arg);

/* steps.c: run the steps that every role needs immediately after the clone. */
void child_enter(struct task *task);

/* steps.c: run the daemon's setup steps that a spare can perform in advance. */
void child_prepare(struct task *task);

/* steps.c: run the remaining setup steps and execute the daemon's program. */
_Noreturn void child_run(struct task *task);

/* join.c: return whether the plan joins a daemon's namespace of the type CLONE_NEW*. */
int task_joins(const struct task *task, uint32_t kind);

/*
 * keeper.c: the operations in which nsinit and shim differ. A keeper is the parent of the daemon's
 * main process. It exits with the daemon's status once the kill domain is empty.
 */
struct keeper {
	const char *name;		/* process name, at most 15 characters */
	/* forward signals from outside the namespace to the daemon */
	int forward_signals;
	void (*kill_all)(void);		/* send SIGKILL; called again after each reap */
	void (*signal_all)(int signo);
	int (*await_orphan)(void);	/* optional: wait briefly; return whether a child appeared */
};

_Noreturn void keeper_run(struct task *task, const struct keeper *keeper);

#define REAPER_NAME "lowsuper-reaper"

/* reaper.c: start PID 1 of a new namespace for our later children. Returns the reaper's pipe. */
int reaper_start(struct task *task);

/* reaper.c: return whether the exited daemon left processes. `fence_fd` can end the wait. */
int reaper_has_orphans(int pipe_fd, int fence_fd);

/* reaper.c: the entry point of the reaper, which has no plan. */
_Noreturn void reaper_run(void);

/*
 * enter.c: execute the first of several programs that works. The arguments are the beginning of the
 * error message, the number of programs, their paths and the command's own argv.
 */
_Noreturn void enter_run(char **arguments);

/* process.c: close all descriptors except `fds`. Sorts the array and ignores entries of -1. */
void close_fds_except(int *fds, int count);

/* process.c: return CLOCK_BOOTTIME, which includes suspend, in nanoseconds. */
int64_t boot_ns(void);

/* process.c: arm a timerfd for the absolute time `at_ns`, or disarm it if that is 0. */
int arm_timer(int timer_fd, int64_t at_ns);

/* process.c: raise the priority and lock memory, to meet deadlines on an overloaded host. */
void prepare_for_deadline(void);

/* process.c: set no_new_privs and drop all capabilities that are not in the mask `kept`. */
void drop_capabilities(uint32_t kept);

/* process.c: have the kernel send SIGCONT to this process on input or end of file on `fd`. */
void continue_on_input(int fd);

/* process.c: map memory whose pages are allocated on first use. Returns NULL on failure. */
char *map_buffer(size_t size);

/* process.c: free the stack pages that earlier calls have used below the caller's frame. */
void release_stack(void);

/* pipes.c: return the limit for the total capacity of this process's pipes, in bytes. */
int pipe_budget(void);

/* Entry points of the roles. */
_Noreturn void nsinit_run(struct task *task);
_Noreturn void shim_run(struct task *task);
_Noreturn void guard_run(struct task *task);
_Noreturn void logger_run(struct task *task);
_Noreturn void tee_run(struct task *task);
_Noreturn void relay_run(struct task *task);
_Noreturn void http_run(struct task *task);
_Noreturn void forwarder_run(struct task *task);
_Noreturn void spare_run(struct task *task);

#endif
