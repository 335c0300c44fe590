/* Steps that set up the daemon's log file, descriptors and terminal. */
#define _GNU_SOURCE
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

#include "common/accounts.h"
#include "common/logfile.h"
#include "common/subtree.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/constants.h"
#include "protocol/plan.h"

static struct acl_entry pack(enum acl_tag tag, mode_t mode, uint32_t id)
{
	return (struct acl_entry){ htole16((uint16_t)tag), htole16((uint16_t)(mode & 7)),
				   htole32(id) };
}

static void set_acl(int fd, mode_t mode, uint32_t uid)
{
	const struct {
		uint32_t version;
		struct acl_entry entries[5];
	} acl = { htole32(ACL_VERSION),
		  { pack(ACL_OWNER, mode >> 6, 0), pack(ACL_USER, W_OK, uid),
		    pack(ACL_OWNING_GROUP, mode >> 3, 0), pack(ACL_MASK, mode >> 3 | W_OK, 0),
		    pack(ACL_OTHER, mode, 0) } };

	fsetxattr(fd, ACL_NAME, &acl, sizeof acl, 0);
}

/*
 * Allow a daemon that writes directly to a new log file to open it as /dev/stdout or /dev/stderr.
 * Unlike a change of owner, an ACL entry does not let the user read the file or change its mode.
 * An inherited ACL is kept. Errors are ignored, because most daemons never reopen their output.
 */
static void allow_log_reopen(int fd, uint32_t uid)
{
	struct stat status;

	if (!fstat(fd, &status) && S_ISREG(status.st_mode) && !status.st_size &&
	    status.st_uid != uid && fgetxattr(fd, ACL_NAME, NULL, 0) < 0)
		set_acl(fd, status.st_mode, uid);
}

/* Duplicate `*fd` to `first` or above, where it cannot collide with a target descriptor. */
static int move_fd(int *fd, int first)
{
	int moved;

	if (*fd < 0)
		return 0;
	moved = fcntl(*fd, F_DUPFD_CLOEXEC, first);
	if (moved < 0)
		return -1;
	*fd = moved;
	return 0;
}

/* Return whether a later entry, the pipe of a relay, replaces the first entry for `target`. */
static int is_relayed(const struct task *task, int target)
{
	int count = 0;

	for (uint32_t i = 0; i < task->plan->fds; i++)
		count += task->fds[i].target == target;
	return count > 1;
}

/* Open a log file with the checks of logfile.c. Returns -1 and sets errno on failure. */
static int open_log(struct task *task, int target, const char *path)
{
	const struct lowsuper_plan *plan = task->plan;
	const int needs_access =
		plan->flags & LOWSUPER_HAS_UID && !is_relayed(task, target) && access(path, F_OK);
	uid_t real, effective, saved;
	int fd;

	if (getresuid(&real, &effective, &saved))
		return -1;
	fd = lowsuper_log_open(path, task->exposed,
			       plan->flags & LOWSUPER_HAS_UID ? plan->uid : effective,
			       LOWSUPER_LOG_APPEND, &task->refusal);
	if (fd >= 0 && needs_access)
		allow_log_reopen(fd, plan->uid);
	if (fd >= 0)
		return fd;
	errno = -fd;
	return -1;
}

int task_open(struct task *task, const char *path, int use, int flags, uint32_t mode)
{
	const int fd = lowsuper_path_open(path, task->exposed, use, flags, mode, &task->refusal);

	if (fd >= 0)
		return fd;
	errno = -fd;
	return -1;
}

/* O_NOCTTY: a session leader would otherwise acquire a terminal that it opens. See open(2). */
static int open_path(struct task *task, const char *path, const struct lowsuper_fd *entry, int first)
{
	int fd = task_open(task, path, LOWSUPER_PATH_READ | LOWSUPER_PATH_WRITE,
			   entry->flags | O_NOCTTY, (uint32_t)entry->mode);
	int moved = fd;

	if (fd < 0 || fd >= first)
		return fd;
	if (move_fd(&moved, first))
		return -1;
	close(fd);
	return moved;
}

/* Open the log file as root. This is done here so that a hung mount cannot block the master. */
int step_log(struct task *task, int32_t *arg)
{
	(void)arg;
	if (!(task->plan->flags & LOWSUPER_HAS_LOG))
		return 0;
	task->log_fd = open_log(task, STDOUT_FILENO, task->log);
	return task->log_fd < 0 ? -1 : 0;
}

/*
 * Install the daemon's descriptors. A source may also be a target, so first move all sources above
 * the highest target. Then mark everything close-on-exec and create the targets with dup2, which
 * clears that flag. Nothing is closed here, because the error pipe is needed until execve.
 */
int step_fds(struct task *task, int32_t *arg)
{
	struct lowsuper_fd *const fds = task->fds;
	char **path = task->paths;
	int first = 3;

	for (uint32_t i = 0; i < task->plan->fds; i++)
		if (fds[i].target >= first)
			first = fds[i].target + 1;
	*arg = -1;
	if (move_fd(&task->head.error_fd, first) || move_fd(&task->head.master_fd, first) ||
	    move_fd(&task->reaper_fd, first))
		return -1;
	for (uint32_t i = 0; i < task->plan->mounts; i++)
		if (move_fd(&task->mounts[i].fd, first))
			return -1;
	for (uint32_t i = 0; i < task->plan->fds; i++) {
		*arg = (int32_t)i;
		if (fds[i].fd == LOWSUPER_FD_LOG)
			fds[i].fd = task->log_fd;
		if (fds[i].fd >= 0) {
			if (move_fd(&fds[i].fd, first))
				return -1;
		} else if (fds[i].flags == LOWSUPER_OPEN_AS_LOG) {
			fds[i].fd = open_log(task, fds[i].target, *path++);
			if (fds[i].fd < 0 || move_fd(&fds[i].fd, first))
				return -1;
		} else {
			fds[i].fd = open_path(task, *path++, &fds[i], first);
			if (fds[i].fd < 0)
				return -1;
		}
	}
	*arg = -1;
	if (set_all_cloexec())
		return -1;
	for (uint32_t i = 0; i < task->plan->fds; i++) {
		*arg = (int32_t)i;
		if (dup2(fds[i].fd, fds[i].target) < 0)
			return -1;
	}
	return 0;
}

/*
 * Make standard input the controlling terminal of the new session. The argument 1 steals it from
 * another session, such as an earlier login. Then clear O_NONBLOCK, which kept open() from waiting
 * for the carrier of a serial line. See TIOCSCTTY(2const) and CLOCAL in termios(3).
 */
int step_tty(struct task *task, int32_t *arg)
{
	(void)arg;
	if (!(task->plan->flags & LOWSUPER_HAS_TTY))
		return 0;
	if (ioctl(STDIN_FILENO, TIOCSCTTY, 1) || fcntl(STDIN_FILENO, F_SETFL, O_RDWR))
		return -1;
	return dup2(STDIN_FILENO, STDOUT_FILENO) < 0 || dup2(STDIN_FILENO, STDERR_FILENO) < 0 ? -1
											      : 0;
}

/* Make the pseudoterminal the controlling terminal. Any of the descriptors may be a pipe instead. */
int step_pty(struct task *task, int32_t *arg)
{
	(void)arg;
	if (!(task->plan->flags & LOWSUPER_HAS_PTY))
		return 0;
	for (int fd = STDIN_FILENO; fd <= STDERR_FILENO; fd++)
		if (!ioctl(fd, TIOCSCTTY, 0))
			return 0;
	return -1;
}
