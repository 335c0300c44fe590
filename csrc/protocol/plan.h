/* The spawn plan that lowsuper/process/spawn.py packs, and the error record sent in reply. */
#ifndef LOWSUPER_PLAN_H
#define LOWSUPER_PLAN_H

#include <stdint.h>

/* cffi:begin */

/* The steps that can fail; steps.c has the order in which they run. */
enum lowsuper_step {
	LOWSUPER_STEP_NONE,		/* never in a record */
	LOWSUPER_STEP_PLAN,		/* read the plan */
	LOWSUPER_STEP_FORK,		/* a keeper forks the daemon's main process */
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
	LOWSUPER_STEP_EXECVE,		/* arg: index of the program; err 0: about to exec */
	LOWSUPER_STEP_CAPS,		/* arg: the capability, or -1 */
	LOWSUPER_STEP_NAMESPACES,	/* arg: CLONE_NEW*, or 0 if the plan lacks a namespace */
	LOWSUPER_STEP_HOSTNAME,
	LOWSUPER_STEP_SOURCES,		/* arg: index in the plan */
	LOWSUPER_STEP_ROOT,		/* arg: 0 for opening the root, 1 for entering it */
	LOWSUPER_STEP_PROC,
	LOWSUPER_STEP_MOUNTS,		/* arg: index in the plan */
	LOWSUPER_STEP_LOG,
	LOWSUPER_STEP_NETNS,		/* arg: 0 for open, 1 for setns */
	LOWSUPER_STEP_FENCE,		/* the deadline has passed or its timer failed */
	LOWSUPER_STEP_TTY,		/* acquire the controlling terminal */
	LOWSUPER_STEP_SECCOMP,
	LOWSUPER_STEP_JOIN,		/* arg: CLONE_NEW* */
	LOWSUPER_STEP_REAPER,		/* start the PID 1 of a container */
	LOWSUPER_STEP_COUNT		/* COUNT + id identifies a failed lowsuper_setting */
};

/*
 * A record on the error pipe. If a path was refused, a lowsuper_refusal precedes it. Together they
 * are smaller than PIPE_BUF, so writes are atomic.
 */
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
	LOWSUPER_OWN_PROC = 256,	/* mount a new /proc */
	LOWSUPER_HAS_LOG = 512,
	LOWSUPER_HAS_NETNS = 1024,
	LOWSUPER_HAS_TTY = 2048,	/* descriptor 0 is a terminal; duplicate it to 1 and 2 */
	LOWSUPER_FOLLOWS_MOUNTS = 4096,	/* the mount namespace receives later mounts */
	LOWSUPER_PRIVATE_MOUNTS = 8192,	/* mounts may be of any type, not only bind mounts */
	LOWSUPER_DROPS_DEVICE_CAPS = 16384,
	LOWSUPER_HAS_SHELL = 32768,	/* the plan names a shell for a script without #! */
	LOWSUPER_HAS_REAPER = 0x4000000,	/* nsinit hides behind another PID 1; see reaper.c */
	LOWSUPER_JOINS = 0x1000000,	/* the plan includes a lowsuper_join */
	LOWSUPER_HAS_PTY = 0x2000000,	/* one of descriptors 0 to 2 is a new pseudoterminal */
	LOWSUPER_SPARES_GROUP = 0x10000000,	/* a joined command's group outlives its success */
	LOWSUPER_HAS_EXPOSED = 0x20000000,	/* the plan names exposed directories */
	LOWSUPER_CAPS_ARE_LIMIT = 65536	/* `caps` only restricts the bounding set */
};

enum lowsuper_capability_set {
	LOWSUPER_DEVICE_CAPS = 0x8020000,	/* CAP_MKNOD and CAP_SYS_RAWIO */
	LOWSUPER_FILE_CAPS = 0x2000cf		/* those that override file permissions or change user */
};

enum lowsuper_mount_flag {
	LOWSUPER_MOUNT_READ_ONLY = 1,
	LOWSUPER_MOUNT_OPTIONAL = 2,	/* skip the mount if a path is missing */
	LOWSUPER_MOUNT_CREATE = 4,	/* create a missing mount point */
	LOWSUPER_MOUNT_DEVICES = 8,	/* a new file system may contain devices */
	/* The types other than a bind mount: */
	LOWSUPER_MOUNT_NEW = 16,	/* a new file system; the source is TYPE[,OPTIONS] */
	LOWSUPER_MOUNT_PROTECT = 32,	/* make the target and its submounts read-only */
	LOWSUPER_MOUNT_SYMLINK = 64	/* a symbolic link to the source */
};

/*
 * A plan consists of a lowsuper_head, which stage 1 fills in, a lowsuper_plan, and arrays of
 * lowsuper_limit, lowsuper_fd, lowsuper_mount, uint32_t (groups), lowsuper_setting and sock_filter.
 * With LOWSUPER_JOINS, a lowsuper_join comes next.
 *
 * `string_bytes` bytes of NUL-terminated strings follow. First come the working directory, root,
 * host name, log file, network namespace and shell, each only if its HAS_* flag is set. Then come
 * the programs, argv, envp, the path of each lowsuper_fd whose `fd` is -1, and the source and target
 * of each mount. With LOWSUPER_HAS_EXPOSED, the remaining strings are the exposed directories (see
 * pathpolicy.c), and the last one is empty.
 */
struct lowsuper_head {
	int32_t error_fd;		/* write end of the error pipe, or -1 */
	int32_t master_fd;		/* pidfd of the master */
	int32_t leaf_fd;		/* cgroup directory to enter as the first step, or -1 */
	int32_t channel_fd;		/* the helper's end of the channel, or -1 */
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
	uint32_t limits;		/* array length, like the following fields */
	uint32_t fds;
	uint32_t mounts;
	uint32_t groups;
	uint32_t settings;
	uint32_t filter;		/* number of seccomp BPF instructions */
	uint32_t filter_is_vital;	/* fail the start if the filter cannot be installed */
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
	/* inherited descriptor, FD_LOG, or -1: open the next path */
	int32_t fd;
	int32_t flags;			/* flags for open(2), or OPEN_AS_LOG */
	int32_t mode;
};

struct lowsuper_mount {
	int32_t fd;			/* inherited mount tree, or -1: clone the source path */
	uint32_t flags;			/* enum lowsuper_mount_flag */
};

struct lowsuper_join {
	int32_t process_fd;		/* inherited /proc/PID directory of the daemon */
	uint32_t namespaces;		/* CLONE_NEW*; CLONE_NEWPID requires a shim */
};

/* cffi:end */

#endif
