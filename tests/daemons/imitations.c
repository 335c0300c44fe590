/*
 * A library for LD_PRELOAD, which imitates what a seccomp filter cannot. The files that match the
 * pattern in $TEST_ABSENT do not exist. With $TEST_GVISOR, the mode of a pipe cannot be changed.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fnmatch.h>
#include <linux/magic.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/vfs.h>
#include <unistd.h>

static int is_absent(const char *path)
{
	const char *pattern = getenv("TEST_ABSENT");

	if (!pattern || fnmatch(pattern, path, 0))
		return 0;
	errno = ENOENT;
	return 1;
}

/* No function has more than four arguments, and each fits into a register. */
#define HIDE(name, path)                                                      \
	int name(char *a, char *b, char *c, char *d)                          \
	{                                                                     \
		int (*real)(char *, char *, char *, char *);                  \
                                                                              \
		*(void **)&real = dlsym(RTLD_NEXT, #name);                    \
		return is_absent(path) ? -1 : real(a, b, c, d);               \
	}

HIDE(open, a)
HIDE(open64, a)
HIDE(openat, b)
HIDE(openat64, b)
HIDE(stat, a)
HIDE(stat64, a)
HIDE(lstat, a)
HIDE(lstat64, a)
/* A program that was built with a glibc before 2.33 calls these instead. */
HIDE(__xstat64, b)
HIDE(__lxstat64, b)

int fchmod(int fd, unsigned mode)
{
	struct statfs system;

	if (getenv("TEST_GVISOR") && !fstatfs(fd, &system) && system.f_type == PIPEFS_MAGIC) {
		errno = EPERM;
		return -1;
	}
	return (int)syscall(SYS_fchmod, fd, mode);
}
