/* Steps that set up the daemon's log file, descriptors and terminal. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "common/logfile.h"
#include "common/subtree.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/constants.h"
#include "protocol/plan.h"

/* Move `*fd` to `first` or above, where no target is. */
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

/* O_NOCTTY: the leader of a new session would get a terminal that it opens. See open(2). */
static int open_path(const char *path, const struct lowsuper_fd *entry, int first)
{
	int fd = open(path, entry->flags | O_CLOEXEC | O_NOCTTY, entry->mode);
	int moved = fd;

	if (fd < 0 || fd >= first)
		return fd;
	if (move_fd(&moved, first))
		return -1;
	close(fd);
	return moved;
}

/* As root, alone in this process: what hangs here, on a dead file server, hangs nobody else. */
int step_log(struct task *task, int32_t *arg)
{
	const struct lowsuper_plan *plan = task->plan;
	uid_t real, effective, saved;

	if (!(plan->flags & LOWSUPER_HAS_LOG))
		return 0;
	if (getresuid(&real, &effective, &saved))
		return -1;
	task->log_fd = lowsuper_log_open(
		task->log, plan->flags & LOWSUPER_HAS_UID ? plan->uid : effective,
		LOWSUPER_LOG_APPEND, arg);
	if (task->log_fd >= 0)
		return 0;
	errno = -task->log_fd;
	return -1;
}

/*
 * The daemon's descriptors. All sources move above the highest target first, since a source may
 * be another's target; then everything is marked close-on-exec, and dup2 makes the targets without
 * that mark. Nothing is closed: the error pipe must last until the execve.
 * See fcntl(2).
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
	if (move_fd(&task->head.error_fd, first) || move_fd(&task->head.master_fd, first))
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
		} else {
			fds[i].fd = open_path(*path++, &fds[i], first);
			if (fds[i].fd < 0)
				return -1;
		}
	}
	*arg = -1;
	if (mark_fds())
		return -1;
	for (uint32_t i = 0; i < task->plan->fds; i++) {
		*arg = (int32_t)i;
		if (dup2(fds[i].fd, fds[i].target) < 0)
			return -1;
	}
	return 0;
}

/*
 * After setsid, whose session has none yet; the 1 takes it away from a session that has it still,
 * as that of a login before. It was opened with O_NONBLOCK, as a serial line without a carrier
 * would keep us waiting otherwise. See TIOCSCTTY(2const), termios(3) on CLOCAL.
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
