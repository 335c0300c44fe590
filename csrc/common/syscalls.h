/*
 * System calls that glibc or musl lacks, or wraps differently. They return -1 and set errno.
 */
#ifndef LOWSUPER_SYSCALLS_H
#define LOWSUPER_SYSCALLS_H

#include <errno.h>
#include <signal.h>
#include <stdint.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

/* These numbers are the same on every architecture (Linux 5.0 and later use one table). */
#ifndef SYS_pidfd_send_signal
#define SYS_pidfd_send_signal 424
#endif
#ifndef SYS_pidfd_open
#define SYS_pidfd_open 434
#endif
#ifndef SYS_clone3
#define SYS_clone3 435
#endif
#ifndef SYS_pidfd_getfd
#define SYS_pidfd_getfd 438
#endif
#ifndef SYS_open_tree
#define SYS_open_tree 428
#endif
#ifndef SYS_move_mount
#define SYS_move_mount 429
#endif
#ifndef SYS_fsopen
#define SYS_fsopen 430
#endif
#ifndef SYS_fsconfig
#define SYS_fsconfig 431
#endif
#ifndef SYS_fsmount
#define SYS_fsmount 432
#endif
#ifndef SYS_mount_setattr
#define SYS_mount_setattr 442
#endif
#ifndef SYS_close_range
#define SYS_close_range 436
#endif
#ifndef SYS_openat2
#define SYS_openat2 437
#endif

#ifndef CLOSE_RANGE_UNSHARE
#define CLOSE_RANGE_UNSHARE 2u
#endif
#ifndef CLOSE_RANGE_CLOEXEC
#define CLOSE_RANGE_CLOEXEC 4u
#endif
#ifndef P_PIDFD
#define P_PIDFD 3
#endif
#ifndef PIDFD_SIGNAL_PROCESS_GROUP
#define PIDFD_SIGNAL_PROCESS_GROUP 4u
#endif

#ifndef __GLIBC__
typedef int __rlimit_resource_t;	/* musl: setrlimit(2) takes an int */
#endif

/* Like sigfillset(3), but with signals 32 to 34. musl omits these, and 34 is glibc's SIGRTMIN. */
static inline void fill_signal_set(sigset_t *set)
{
	memset(set, 0xff, sizeof *set);
}

/* musl declares `request` as an int, which is too small for some constants. */
static inline int sys_ioctl(int fd, unsigned long request, void *argument)
{
	return (int)syscall(SYS_ioctl, fd, request, argument);
}

/* See getdents64(2). musl 1.2.4 removed the names that end in 64. */
struct sys_dirent {
	uint64_t d_ino;
	int64_t d_off;
	unsigned short d_reclen;
	unsigned char d_type;
	char d_name[];
};

static inline ssize_t sys_getdents(int fd, void *buffer, size_t size)
{
	return syscall(SYS_getdents64, fd, buffer, size);
}

/* See pidfd_open(2); Linux 5.3. */
static inline int sys_pidfd_open(int pid)
{
	return (int)syscall(SYS_pidfd_open, pid, 0);
}

/* See pidfd_send_signal(2); Linux 5.1, flags since 6.9. */
static inline int sys_pidfd_send_signal(int pidfd, int signo, unsigned flags)
{
	return (int)syscall(SYS_pidfd_send_signal, pidfd, signo, NULL, flags);
}

/* See close_range(2); Linux 5.9, CLOSE_RANGE_CLOEXEC since 5.11. */
static inline int sys_close_range(unsigned first, unsigned last, unsigned flags)
{
	return (int)syscall(SYS_close_range, first, last, flags);
}

/* See openat2(2); Linux 5.6. */
struct sys_open_how {
	uint64_t flags;
	uint64_t mode;
	uint64_t resolve;
};

/*
 * openat2(2) fails with EAGAIN if a concurrent rename or mount keeps the kernel from proving that
 * ".." stayed below `dir_fd`. Retry, but not forever, since an attacker can provoke this error.
 */
static inline int sys_openat2(int dir_fd, const char *path, const struct sys_open_how *how)
{
	int tries = 100, fd;

	do
		fd = (int)syscall(SYS_openat2, dir_fd, path, how, sizeof *how);
	while (fd < 0 && errno == EAGAIN && --tries);
	return fd;
}

#endif
