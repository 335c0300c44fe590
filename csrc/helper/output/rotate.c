/*
 * Name the backups of a rotated log, and remove the oldest. stream.c decides when to rotate.
 *
 * The loggers of several masters can write to one file. Only the one that holds the file's lock,
 * and then still finds the file under its name, may rotate it.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

#include "helper/output/rotate.h"
#include "helper/output/text.h"
#include "protocol/constants.h"

#define LOCK_BYTE INT32_MAX	/* tells this lock from those of other programs */
#define START_NAME "user.lowsuper.start"

enum log_name compare_name(int dir_fd, const char *name, int fd)
{
	struct stat named, opened;

	if (fstatat(dir_fd, name, &named, AT_SYMLINK_NOFOLLOW))
		return errno == ENOENT ? NAME_MISSING : NAME_SAME;
	if (fstat(fd, &opened) || (named.st_dev == opened.st_dev && named.st_ino == opened.st_ino))
		return NAME_SAME;
	return S_ISREG(named.st_mode) ? NAME_REPLACED : NAME_MISSING;
}

/* Any reader can lock the file, and must not be able to prevent its rotation. */
int lock_rotation(int fd)
{
	struct flock lock = { .l_type = F_WRLCK, .l_start = LOCK_BYTE, .l_len = 1 };

	if (!fcntl(fd, F_OFD_SETLK, &lock) || fcntl(fd, F_OFD_GETLK, &lock))
		return 1;
	return lock.l_type != F_WRLCK || lock.l_start != LOCK_BYTE;
}

void unlock_rotation(int fd)
{
	struct flock lock = { .l_type = F_UNLCK, .l_start = LOCK_BYTE, .l_len = 1 };

	fcntl(fd, F_OFD_SETLK, &lock);
}

void record_start(int fd, uint64_t start)
{
	fsetxattr(fd, START_NAME, &start, sizeof start, XATTR_CREATE);
}

uint64_t find_end(int fd)
{
	struct stat status;
	uint64_t start;

	if (fgetxattr(fd, START_NAME, &start, sizeof start) != sizeof start)
		start = 0;
	return fstat(fd, &status) ? start : start + (uint64_t)status.st_size;
}

static int exists(int dir_fd, const char *name)
{
	const int fd = openat(dir_fd, name, O_PATH | O_NOFOLLOW | O_CLOEXEC);

	if (fd >= 0)
		close(fd);
	return fd >= 0;
}

/* Rename FILE.n to FILE.n+1 up to the first gap, freeing FILE.1. The oldest may be replaced. */
static int shift_backups(int dir_fd, const struct lowsuper_log_msg *config)
{
	char from[LOWSUPER_NAME_SIZE + 24], to[LOWSUPER_NAME_SIZE + 24];
	const int64_t max_backups = config->backups;
	int64_t last = 1;

	for (; last < max_backups; last++) {
		join_text(to, config->file, ".", last);
		if (!exists(dir_fd, to))
			break;
	}
	for (; last > 1; last--) {
		join_text(from, config->file, ".", last - 1);
		join_text(to, config->file, ".", last);
		if (renameat(dir_fd, from, dir_fd, to))
			return errno;
	}
	return 0;
}

/* The limit may have been lowered. */
static void remove_excess(int dir_fd, const struct lowsuper_log_msg *config)
{
	char name[LOWSUPER_NAME_SIZE + 24];

	for (int64_t number = config->backups + 1; number <= LOWSUPER_LOG_BACKUPS_MAX; number++) {
		join_text(name, config->file, ".", number);
		if (unlinkat(dir_fd, name, 0))
			break;
	}
}

int rename_to_backup(int dir_fd, const struct lowsuper_log_msg *config, int64_t seconds)
{
	const char *file = config->file;
	char to[LOWSUPER_NAME_SIZE + 48];
	int err = 0;

	if (config->naming == LOWSUPER_LOG_FIXED) {
		join_text(to, config->backup, "", -1);
	} else if (config->naming == LOWSUPER_LOG_TIME) {
		do
			join_text(to, file, ".", seconds++);
		while (exists(dir_fd, to));
	} else if (config->backups) {
		err = shift_backups(dir_fd, config);
		if (!err)
			remove_excess(dir_fd, config);
		join_text(to, file, ".", 1);
	} else {
		/* Numbered files may belong to logrotate(8). */
		return unlinkat(dir_fd, file, 0) && errno != ENOENT ? errno : 0;
	}
	/* ENOENT: another process has already moved the file. */
	if (!err && renameat(dir_fd, file, dir_fd, to) && errno != ENOENT)
		err = errno;
	return err;
}
