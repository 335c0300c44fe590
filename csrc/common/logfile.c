/*
 * Open a daemon's log files, and other files that root opens on a daemon's behalf.
 *
 * These get a stricter check in addition to the path policy. Where other users can replace the
 * file, it must be a regular file with one hard link, owned by root, the current user or the
 * daemon's user. Otherwise a third user could receive the daemon's output or supply its input.
 *
 * This file is linked into both the extension and the helper program.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/logfile.h"
#include "protocol/constants.h"

#define OPEN_ATTEMPTS 10

static int validate(int dir_fd, int fd, int trust, uint32_t uid, int access,
		    struct lowsuper_refusal *refusal)
{
	enum lowsuper_path_reason reason = LOWSUPER_REFUSED_NONE;
	struct stat status;
	int is_ours, is_stream;

	if (fstat(fd, &status))
		return -errno;
	is_ours = !status.st_uid || status.st_uid == geteuid();
	is_stream = access == LOWSUPER_LOG_APPEND &&
		    (S_ISFIFO(status.st_mode) || S_ISCHR(status.st_mode)) &&
		    (trust == LOWSUPER_PATH_TRUSTED || (trust == LOWSUPER_PATH_STICKY && is_ours));
	if (!S_ISREG(status.st_mode) && !is_stream)
		reason = LOWSUPER_REFUSED_TYPE;
	else if (trust != LOWSUPER_PATH_TRUSTED && !is_ours && status.st_uid != uid)
		reason = LOWSUPER_REFUSED_OWNER;
	else if (trust != LOWSUPER_PATH_TRUSTED && path_has_other_name(dir_fd, fd))
		reason = LOWSUPER_REFUSED_HARD_LINK;
	return reason ? path_refuse(refusal, reason, fd, status.st_uid) : 0;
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

int lowsuper_log_file(int dir_fd, const char *name, int trust, uint32_t uid, int access,
		      struct lowsuper_refusal *refusal)
{
	/* These flags clear O_NONBLOCK, because daemons expect blocking output. */
	const int flags = access == LOWSUPER_LOG_READ ? 0 : O_APPEND;
	int created, result;
	const int fd = open_or_create(dir_fd, name, access, &created);

	*refusal = (struct lowsuper_refusal){ 0 };
	if (fd < 0) {
		if (errno == ENXIO)
			refusal->reason = LOWSUPER_REFUSED_NO_READER;
		return -errno;
	}
	result = created ? 0 : validate(dir_fd, fd, trust, uid, access, refusal);
	if (!result && fcntl(fd, F_SETFL, flags))
		result = -errno;
	if (result)
		close(fd);
	return result ? result : fd;
}

int lowsuper_log_check(const struct lowsuper_path *path, uint32_t uid, int access,
		       struct lowsuper_refusal *refusal)
{
	return path->fd < 0 ? 0 : validate(path->dir_fd, path->fd, path->trust, uid, access, refusal);
}

int lowsuper_log_open(const char *path, uint32_t uid, int access, struct lowsuper_refusal *refusal)
{
	static const int uses[] = { LOWSUPER_PATH_WRITE, LOWSUPER_PATH_READ,
				    LOWSUPER_PATH_READ | LOWSUPER_PATH_WRITE };
	struct lowsuper_path found = { .root_fd = -1 };
	int fd = lowsuper_path_resolve(path, uses[access] | LOWSUPER_PATH_STRICT, &found);

	*refusal = found.refusal;
	if (fd < 0)
		return fd;
	if (found.fd >= 0)
		close(found.fd);
	fd = lowsuper_log_file(found.dir_fd, found.name, found.trust, uid, access, refusal);
	close(found.dir_fd);
	return fd;
}
