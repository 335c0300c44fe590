/* The spawn plan that lowsuper/process/spawn.py packs, and the error record sent in reply. */
#ifndef LOWSUPER_PLAN_H
#define LOWSUPER_PLAN_H

#include <stdint.h>

/* cffi:begin */

/* The steps that can fail; steps.c has the order in which they run. */
enum lowsuper_step {
	LOWSUPER_STEP_NONE,		/* never in a record */
	LOWSUPER_STEP_PLAN,		/* read the plan */
	LOWSUPER_STEP_FORK,		/* the roles: fork the daemon's first process */
	LOWSUPER_STEP_CGROUP,
	LOWSUPER_STEP_SETSID,
	LOWSUPER_STEP_FDS,		/* arg: index in the plan */
	LOWSUPER_STEP_RLIMITS,		/* arg: index in the plan */
	LOWSUPER_STEP_CHDIR,
	LOWSUPER_STEP_SETGROUPS,
	LOWSUPER_STEP_SETRESGID,
	LOWSUPER_STEP_SETRESUID,
	LOWSUPER_STEP_PDEATHSIG,	/* ESRCH: the master died meanwhile */
	LOWSUPER_STEP_SIGNALS,
	LOWSUPER_STEP_EXECVE,		/* arg: index of the program; err 0: exec comes now */
	LOWSUPER_STEP_CAPS,		/* arg: the capability, or -1 */
	LOWSUPER_STEP_NAMESPACES,	/* arg: CLONE_NEW..., or 0: one is missing */
	LOWSUPER_STEP_HOSTNAME,
	LOWSUPER_STEP_SOURCES,		/* arg: index in the plan */
	LOWSUPER_STEP_ROOT,		/* arg: 0: find it, 1: enter it */
	LOWSUPER_STEP_PROC,
	LOWSUPER_STEP_MOUNTS,		/* arg: index in the plan */
	LOWSUPER_STEP_LOG,		/* arg: enum lowsuper_log_reason */
	LOWSUPER_STEP_NETNS,		/* arg: 0: find it, 1: enter it */
	LOWSUPER_STEP_FENCE,		/* the deadline has passed, or nothing can hold it */
	LOWSUPER_STEP_TTY,		/* make it the controlling terminal */
	LOWSUPER_STEP_SECCOMP,
	LOWSUPER_STEP_COUNT		/* and above: a setting that was not made, by its id */
};

/* What the helper writes to the error pipe: one write, far below PIPE_BUF. */
struct lowsuper_error {
	int32_t step;
	int32_t err;
	int32_t arg;
};

enum lowsuper_flag {
	LOWSUPER_HAS_CHDIR = 1,
	LOWSUPER_HAS_UID = 2,
	LOWSUPER_HAS_GID = 4,
	LOWSUPER_HAS_GROUPS = 8,
	LOWSUPER_DIES_WITH_MASTER = 16,
	LOWSUPER_HAS_CAPS = 32,
	LOWSUPER_HAS_ROOT = 64,
	LOWSUPER_HAS_HOSTNAME = 128,
	LOWSUPER_OWN_PROC = 256,	/* mount a /proc */
	LOWSUPER_HAS_LOG = 512,
	LOWSUPER_HAS_NETNS = 1024,
	LOWSUPER_HAS_TTY = 2048,	/* descriptor 0 is one; 1 and 2 become the same */
	LOWSUPER_FOLLOWS_MOUNTS = 4096	/* the mount namespace receives later mounts */
};

/*
 * A plan: the head, which stage 1 fills; the body; `limits` x lowsuper_limit; `fds` x lowsuper_fd;
 * `mounts` x lowsuper_mount; `groups` x uint32_t; `settings` x lowsuper_setting;
 * `filter` x struct sock_filter of linux/filter.h; then
 * `string_bytes` of strings, each ended by a NUL byte: the directory (if HAS_CHDIR), the root (if HAS_ROOT), the host name (if HAS_HOSTNAME),
 * the log file (if HAS_LOG), the network namespace (if HAS_NETNS), the programs, argv, envp, the
 * paths of the fds that have no descriptor, and source and target of each mount.
 */
struct lowsuper_head {
	int32_t error_fd;		/* write end of the error pipe, or -1 */
	int32_t master_fd;		/* pidfd of the master */
	int32_t leaf_fd;		/* cgroup directory to enter as the first step, or -1 */
	int32_t channel_fd;		/* the role's end of the channel, or -1 */
	int64_t fence_ns;		/* as in lowsuper_spawn */
	uint64_t ignored;		/* as in lowsuper_spawn */
};

struct lowsuper_plan {
	uint32_t magic;
	uint32_t flags;			/* enum lowsuper_flag */
	uint32_t uid;
	uint32_t gid;
	uint32_t caps[2];		/* bit n of 64: keep capability n */
	uint32_t namespaces;		/* CLONE_NEW..., without the pid namespace */
	uint32_t limits;		/* how many of each follow */
	uint32_t fds;
	uint32_t mounts;
	uint32_t groups;
	uint32_t settings;
	uint32_t filter;		/* of the system calls that the program may make */
	uint32_t filter_is_vital;	/* else it starts also where there can be none */
	uint32_t programs;
	uint32_t argv;
	uint32_t envp;
	uint32_t string_bytes;
};

struct lowsuper_limit {
	int32_t resource;
	int32_t pad;
	int64_t soft;			/* -1: no limit */
	int64_t hard;
};

struct lowsuper_fd {
	int32_t target;
	int32_t fd;			/* of the master, or -1: the next path, or FD_LOG */
	int32_t flags;			/* of open(2) */
	int32_t mode;
};

struct lowsuper_mount {
	int32_t fd;			/* the tree to attach: the master's, or -1: of the path */
	uint32_t read_only;
};

/* cffi:end */

#endif
