/*
 * Open log files safely as root in directories that other users may control.
 *
 * The path is resolved one component at a time. Symlinks are followed only while every directory so
 * far is controlled by root or the current user. From the first directory that another user owns or
 * can write to, symlinks are rejected, and the file must be a regular file with one hard link,
 * owned by root, the current user or the daemon's user. An attacker therefore cannot redirect the
 * output to another user's file. linux/safepath.py applies the same rules to directories.
 *
 * In a sticky directory with a trusted owner, other users can add entries but cannot replace ours.
 * Symlinks in it are rejected, but a subdirectory with a trusted owner is trusted again.
 *
 * This file is linked into both the extension and the helper program.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/logfile.h"
#include "common/syscalls.h"
#include "protocol/constants.h"

#define PATH_SIZE 4096
#define LINKS_MAX 40			/* as in path_resolution(7) */
#define OPEN_ATTEMPTS 10
#define OTHERS_WRITE 022
#define LOOKUP_FLAGS (O_PATH | O_NOFOLLOW | O_CLOEXEC)

struct walk {
	int fd;				/* O_PATH descriptor of the directory reached so far */
	dev_t device;			/* st_dev of `fd` */
	int shared;			/* trust level of that directory; see logfile.h */
	int links;
	uid_t euid;
	int32_t reason;
	char rest[PATH_SIZE];		/* unresolved remainder of the path */
};

static int refuse(int32_t *reason, enum lowsuper_log_reason code, int err)
{
	*reason = (int32_t)code;
	errno = err;
	return -1;
}

/* Advance to the directory `fd`, taking ownership of it, and update the trust level. */
static int enter_directory(struct walk *walk, int fd)
{
	struct stat status;

	if (walk->fd >= 0)
		close(walk->fd);
	walk->fd = fd;
	if (fd < 0 || fstat(fd, &status))
		return -1;
	if (!S_ISDIR(status.st_mode)) {
		errno = ENOTDIR;
		return -1;
	}
	/* A file system mounted by a user (FUSE) can report any owner, so distrust a new device. */
	if (walk->shared == LOWSUPER_LOG_STICKY)
		walk->shared = status.st_dev == walk->device ? LOWSUPER_LOG_TRUSTED :
							       LOWSUPER_LOG_SHARED;
	walk->device = status.st_dev;
	if ((status.st_uid && status.st_uid != walk->euid) ||
	    (status.st_mode & OTHERS_WRITE && !(status.st_mode & S_ISVTX)))
		walk->shared = LOWSUPER_LOG_SHARED;
	else if (status.st_mode & OTHERS_WRITE && !walk->shared)
		walk->shared = LOWSUPER_LOG_STICKY;
	return 0;
}

/* Move the next path component, or "", to `name`. Returns whether it is the last one. */
static int next_component(struct walk *walk, char *name)
{
	size_t start = 0, length = 0, end;

	while (walk->rest[start] == '/')
		start++;
	while (walk->rest[start + length] && walk->rest[start + length] != '/') {
		if (length < LOWSUPER_NAME_SIZE - 1)
			name[length] = walk->rest[start + length];
		length++;
	}
	/* A truncated name is still longer than NAME_MAX, so it cannot match another file. */
	name[length < LOWSUPER_NAME_SIZE - 1 ? length : LOWSUPER_NAME_SIZE - 1] = '\0';
	end = start + length;
	while (walk->rest[end] == '/')
		end++;
	start = 0;
	while ((walk->rest[start++] = walk->rest[end++]))
		;
	return !walk->rest[0];
}

/* Prepend the target of the symlink `fd` to the remaining path. */
static int follow_symlink(struct walk *walk, int fd)
{
	char target[PATH_SIZE];
	ssize_t size;
	size_t rest = 0;

	if (walk->shared)
		return refuse(&walk->reason, LOWSUPER_LOG_SYMLINK, ELOOP);
	if (++walk->links > LINKS_MAX) {
		errno = ELOOP;
		return -1;
	}
	size = readlinkat(fd, "", target, sizeof target);
	while (walk->rest[rest])
		rest++;
	if (size <= 0 || (size_t)size + 1 + rest + 1 > PATH_SIZE) {
		errno = size < 0 ? errno : ENAMETOOLONG;
		return -1;
	}
	for (size_t i = rest + 1; i-- > 0;)
		walk->rest[(size_t)size + 1 + i] = walk->rest[i];
	walk->rest[size] = '/';
	memcpy(walk->rest, target, (size_t)size);
	return target[0] == '/' ? enter_directory(walk, open("/", LOOKUP_FLAGS)) : 0;
}

static int resolve_path(struct walk *walk, char *name)
{
	int last, fd, result;
	struct stat status;

	if (enter_directory(walk, open("/", LOOKUP_FLAGS)))
		return -1;
	for (;;) {
		last = next_component(walk, name);
		if (!name[0]) {
			errno = EISDIR;
			return -1;
		}
		fd = openat(walk->fd, name, LOOKUP_FLAGS);
		if (fd < 0)
			return last && errno == ENOENT ? 0 : -1;
		if (fstat(fd, &status)) {
			close(fd);
			return -1;
		}
		if (S_ISLNK(status.st_mode)) {
			result = follow_symlink(walk, fd);
			close(fd);
			if (result)
				return -1;
		} else if (last && !S_ISDIR(status.st_mode)) {
			close(fd);
			return 0;
		} else if (enter_directory(walk, fd)) {
			return -1;
		}
	}
}

int lowsuper_log_directory(const char *path, char *name, int32_t *shared, int32_t *reason)
{
	struct walk walk = { .fd = -1 };
	uid_t real, effective, saved;
	size_t size = 0;
	int err;

	*shared = *reason = 0;
	if (path[0] != '/')
		return -EINVAL;
	while (path[size] && size < PATH_SIZE - 1) {
		walk.rest[size] = path[size];
		size++;
	}
	if (path[size])
		return -ENAMETOOLONG;
	if (getresuid(&real, &effective, &saved))
		return -errno;
	walk.euid = effective;
	if (resolve_path(&walk, name)) {
		err = errno;
		if (walk.fd >= 0)
			close(walk.fd);
		*reason = walk.reason;
		return -err;
	}
	*shared = walk.shared;
	return walk.fd;
}

/* Return whether the name that `fd` was opened by has been unlinked. See proc_pid_fd(5). */
static int is_deleted(int fd)
{
	static const char suffix[] = " (deleted)";
	char path[40] = "/proc/self/fd/", digits[12], target[PATH_SIZE];
	size_t pos = sizeof "/proc/self/fd/" - 1, count = 0;
	ssize_t size;

	do {
		digits[count++] = (char)('0' + fd % 10);
		fd /= 10;
	} while (fd);
	while (count)
		path[pos++] = digits[--count];
	size = readlink(path, target, sizeof target);
	if (size < (ssize_t)sizeof suffix - 1)
		return size < 0;
	for (size_t i = 0; i < sizeof suffix - 1; i++)
		if (target[(size_t)size - (sizeof suffix - 1) + i] != suffix[i])
			return 0;
	return 1;
}

/* Wait for unlink calls in progress in a directory: getdents(2) takes the directory's lock. */
static void wait_for_removals(int dir_fd)
{
	char buffer[1024] __attribute__((aligned(8)));
	const int fd = openat(dir_fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);

	if (fd < 0)
		return;
	while (sys_getdents(fd, buffer, sizeof buffer) < 0 && errno == EINTR)
		;
	close(fd);
}

/*
 * Validate a file in a directory that other users can modify.
 *
 * Race: a user hard-links one of our files and removes the link after we have opened it, so that
 * st_nlink is 1. /proc then shows the opened name as deleted, even if that name is created again.
 * The kernel calls d_delete() after it lowers the link count, both under the directory's lock.
 */
static int validate(int dir_fd, int fd, int shared, const struct stat *status, uid_t euid,
		    uint32_t uid, int32_t *reason)
{
	const int is_ours = !status->st_uid || status->st_uid == euid;

	if (!S_ISREG(status->st_mode) && !(is_ours && shared == LOWSUPER_LOG_STICKY))
		return refuse(reason, LOWSUPER_LOG_BAD_TYPE, EPERM);
	if (!is_ours && status->st_uid != uid)
		return refuse(reason, LOWSUPER_LOG_BAD_OWNER, EPERM);
	if (status->st_nlink != 1)
		return refuse(reason, LOWSUPER_LOG_HARD_LINK, EPERM);
	wait_for_removals(dir_fd);
	if (is_deleted(fd))
		return refuse(reason, LOWSUPER_LOG_HARD_LINK, EPERM);
	return 0;
}

/* O_NONBLOCK avoids blocking on a FIFO without a reader or a serial line without a carrier. */
static int open_or_create(int dir_fd, const char *name, int access, int *created)
{
	static const int modes[] = { O_WRONLY | O_APPEND, O_RDONLY, O_RDWR | O_APPEND };
	const int flags = modes[access] | O_NOFOLLOW | O_NONBLOCK | O_NOCTTY | O_CLOEXEC;
	int fd = -1;

	for (int i = 0; i < OPEN_ATTEMPTS && fd < 0; i++) {
		*created = 0;
		fd = openat(dir_fd, name, flags);
		if (fd >= 0 || errno != ENOENT || access == LOWSUPER_LOG_READ)
			return fd;
		*created = 1;
		fd = openat(dir_fd, name, flags | O_CREAT | O_EXCL, LOWSUPER_LOG_MODE);
		if (fd < 0 && errno != EEXIST)
			return -1;
	}
	return fd;
}

int lowsuper_log_file(int dir_fd, const char *name, int shared, uint32_t uid, int access,
		      int32_t *reason)
{
	/* These flags clear O_NONBLOCK, because daemons expect blocking output. */
	const int flags = access == LOWSUPER_LOG_READ ? 0 : O_APPEND;
	uid_t real, effective, saved;
	struct stat status;
	int created, fd, err;

	*reason = 0;
	fd = open_or_create(dir_fd, name, access, &created);
	if (fd < 0) {
		if (errno == ELOOP)
			*reason = LOWSUPER_LOG_SYMLINK;
		else if (errno == ENXIO)
			*reason = LOWSUPER_LOG_NO_READER;
		return -errno;
	}
	if (created)
		return fcntl(fd, F_SETFL, flags) ? -errno : fd;
	if (getresuid(&real, &effective, &saved) || fstat(fd, &status))
		goto fail;
	if (!S_ISREG(status.st_mode) &&
	    (access || (!S_ISFIFO(status.st_mode) && !S_ISCHR(status.st_mode)))) {
		refuse(reason, LOWSUPER_LOG_BAD_TYPE, EPERM);
		goto fail;
	}
	if (shared && validate(dir_fd, fd, shared, &status, effective, uid, reason))
		goto fail;
	if (fcntl(fd, F_SETFL, flags))
		goto fail;
	return fd;

fail:
	err = errno;
	close(fd);
	return -err;
}

int lowsuper_log_open(const char *path, uint32_t uid, int access, int32_t *reason)
{
	char name[LOWSUPER_NAME_SIZE];
	int32_t shared;
	const int dir_fd = lowsuper_log_directory(path, name, &shared, reason);
	int fd;

	if (dir_fd < 0)
		return dir_fd;
	fd = lowsuper_log_file(dir_fd, name, shared, uid, access, reason);
	close(dir_fd);
	return fd;
}
