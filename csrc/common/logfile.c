/*
 * Open a daemon's log files, and other files that root opens on a daemon's behalf.
 *
 * These get a stricter check in addition to the path policy. Where other users can replace the
 * file, it must be a regular file with one hard link, owned by root, the current user or the
 * daemon's user. Otherwise a third user could receive the daemon's output or supply its input.
 * A share that forces one owner on all files is exempt, because that owner gains nothing.
 *
 * A log belongs to root, but its daemon chooses the contents, and may rename or link it to a file
 * that root trusts. Each log therefore names its writers in extended attributes; see xattr(7).
 * This protects neither a copy of the log, nor a log on a file system without such attributes.
 *
 * This file is linked into both the extension and the helper program.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/xattr.h>
#include <unistd.h>

#include "common/accounts.h"
#include "common/logfile.h"
#include "protocol/constants.h"

#define OPEN_ATTEMPTS 10
#define SQUASHED_UID 65534		/* root_squash in exports(5) */
#define XATTR_SIZE 4096
#define WRITER_NAME "lowsuper.writer."
#define SHARED_NAME "user." WRITER_NAME "4294967295"	/* NO_ID */
#define ROTATED_NAME "user.lowsuper.rotated"

/* A user who may write to the file can remove "user." names, but "trusted." needs CAP_SYS_ADMIN. */
void lowsuper_log_add_writer(int fd, uint32_t uid)
{
	static const char *const prefixes[] = { "trusted." WRITER_NAME, "user." WRITER_NAME };
	char buffer[64], *digits = buffer + sizeof buffer - 1;

	*digits = '\0';
	do
		*--digits = (char)('0' + uid % 10);
	while (uid /= 10);
	for (size_t i = 0; i < sizeof prefixes / sizeof *prefixes; i++) {
		const size_t length = strlen(prefixes[i]);

		fsetxattr(fd, memcpy(digits - length, prefixes[i], length), "", 0, XATTR_CREATE);
	}
}

static void copy_attribute(int old_fd, int fd, const char *name)
{
	char value[XATTR_SIZE];
	const ssize_t size = fgetxattr(old_fd, name, value, sizeof value);

	if (size >= 0)
		fsetxattr(fd, name, value, (size_t)size, 0);
}

/* O_EXCL: a file that another user has moved to the name must keep its own permissions. */
void lowsuper_log_create_like(int dir_fd, const char *name, int old_fd)
{
	struct stat old;
	int fd;

	if (fstat(old_fd, &old) || !S_ISREG(old.st_mode))
		return;
	fd = openat(dir_fd, name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, S_IRUSR | S_IWUSR);
	if (fd < 0)
		return;
	copy_attribute(old_fd, fd, SHARED_NAME);
	(void)!fchown(fd, (uid_t)-1, old.st_gid);
	copy_attribute(old_fd, fd, ACL_NAME);
	fchmod(fd, old.st_mode & 0777);
	if (fchown(fd, old.st_uid, (gid_t)-1)) /* the owner's bits now apply to the writer */
		fchmod(fd, (old.st_mode & 0777) | S_IRUSR | S_IWUSR);
	close(fd);
}

void lowsuper_log_mark_rotated(int fd, int64_t time_ns)
{
	fsetxattr(fd, ROTATED_NAME, &time_ns, sizeof time_ns, 0);
}

int64_t lowsuper_log_rotated_at(int fd)
{
	int64_t time_ns;

	return fgetxattr(fd, ROTATED_NAME, &time_ns, sizeof time_ns) == sizeof time_ns ? time_ns : 0;
}

/* Return whether `owner` may be the one that a file system gives to all files; see statfs(2). */
static int may_be_forced(int dir_fd, uid_t owner)
{
	/* vboxsf, CIFS, SMB2, 9p, FUSE, NFS, FAT, exFAT */
	static const uint32_t types[] = { 0x786f4256, 0xff534d42, 0xfe534d42, 0x01021997,
					  0x65735546, 0x6969,	  0x4d44,     0x2011bab0 };
	struct statfs system;
	struct stat directory;

	if (fstatfs(dir_fd, &system) || fstat(dir_fd, &directory) ||
	    (owner != directory.st_uid && owner != SQUASHED_UID))
		return 0;
	for (size_t i = 0; i < sizeof types / sizeof *types; i++)
		if ((uint32_t)system.f_type == types[i])
			return 1;
	return 0;
}

/* Return whether a file that we create belongs to `owner`, who then could read a new log too. */
static int is_forced(int dir_fd, uid_t owner)
{
	char name[] = ".lowsuper-owner-a";
	struct stat status;
	int fd, is_same;

	while ((fd = openat(dir_fd, name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600)) < 0)
		if (errno != EEXIST || name[sizeof name - 2]++ == 'z')
			return 0;
	is_same = !fstat(fd, &status) && status.st_uid == owner;
	close(fd);
	unlinkat(dir_fd, name, 0);
	return is_same;
}

/* Only a caller that `writes` gets the exact test of a forced owner, because it creates a file. */
static int validate(int dir_fd, int fd, int trust, uint32_t uid, int access, int writes,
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
	else if (trust != LOWSUPER_PATH_TRUSTED && !is_ours && status.st_uid != uid &&
		 !(may_be_forced(dir_fd, status.st_uid) &&
		   (!writes || is_forced(dir_fd, status.st_uid))))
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
	result = created ? 0 : validate(dir_fd, fd, trust, uid, access, !!flags, refusal);
	if (!result && fcntl(fd, F_SETFL, flags))
		result = -errno;
	if (!result && access != LOWSUPER_LOG_READ && uid && uid != geteuid())
		lowsuper_log_add_writer(fd, uid);
	if (result)
		close(fd);
	return result ? result : fd;
}

int lowsuper_log_check(const struct lowsuper_path *path, uint32_t uid, int access,
		       struct lowsuper_refusal *refusal)
{
	if (path->fd < 0)
		return 0;
	return validate(path->dir_fd, path->fd, path->trust, uid, access, 0, refusal);
}

int lowsuper_log_open(const char *path, const char *exposed, uint32_t uid, int access,
		      struct lowsuper_refusal *refusal)
{
	static const int uses[] = { LOWSUPER_PATH_WRITE, LOWSUPER_PATH_READ,
				    LOWSUPER_PATH_READ | LOWSUPER_PATH_WRITE };
	struct lowsuper_path found = { .root_fd = -1, .exposed = exposed };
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
