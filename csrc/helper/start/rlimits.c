/* The step that sets the daemon's resource limits. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <unistd.h>

#include "common/subtree.h"
#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

#define NR_OPEN_DEFAULT ((rlim_t)1 << 20)

/* Return the kernel's ceiling for RLIMIT_NOFILE, or `guess` without /proc. See proc_sys_fs(5). */
static rlim_t read_nr_open(rlim_t guess)
{
	const int fd = open("/proc/sys/fs/nr_open", O_RDONLY | O_CLOEXEC);
	char text[16];
	ssize_t size;

	if (fd < 0)
		return guess;
	size = read(fd, text, sizeof text - 1);
	close(fd);
	if (size <= 0)
		return guess;
	text[size] = '\0';
	return (rlim_t)parse_decimal(text);
}

static int set_limit_to(const struct lowsuper_limit *limit, rlim_t unlimited)
{
	const struct rlimit value = {
		.rlim_cur = limit->soft < 0 ? unlimited : (rlim_t)limit->soft,
		.rlim_max = limit->hard < 0 ? unlimited : (rlim_t)limit->hard,
	};

	return setrlimit((__rlimit_resource_t)limit->resource, &value);
}

/*
 * "Unlimited" means the highest permitted value: fs.nr_open for RLIMIT_NOFILE, or the current hard
 * limit without CAP_SYS_RESOURCE.
 */
static int set_limit(const struct lowsuper_limit *limit)
{
	struct rlimit current;

	if (!set_limit_to(limit, RLIM_INFINITY))
		return 0;
	if (errno != EPERM || limit->hard >= 0)
		return -1;
	if (getrlimit((__rlimit_resource_t)limit->resource, &current))
		return -1;
	if (limit->resource == RLIMIT_NOFILE &&
	    !set_limit_to(limit, read_nr_open(MAX(NR_OPEN_DEFAULT, current.rlim_max))))
		return 0;
	return set_limit_to(limit, current.rlim_max);
}

/* Raise a limit far enough that `set_limit` will need no privilege. */
static int prepare_limit(const struct lowsuper_limit *limit)
{
	struct lowsuper_limit ceiling = *limit;
	struct rlimit current;

	if (getrlimit((__rlimit_resource_t)limit->resource, &current))
		return -1;
	if (limit->hard >= 0 && (rlim_t)limit->hard < current.rlim_max)
		ceiling.hard = current.rlim_max == RLIM_INFINITY ? -1 : (int64_t)current.rlim_max;
	ceiling.soft = ceiling.hard;
	return set_limit(&ceiling);
}

/*
 * This step precedes the change of user, because only root can raise a hard limit. It follows the
 * steps that resolve paths, which need free descriptors. A command that joins a PID namespace has
 * yet to fork, so it gets its limit on processes later. See setrlimit(2).
 */
int step_rlimits(struct task *task, int32_t *arg)
{
	for (uint32_t i = 0; i < task->plan->limits; i++) {
		const struct lowsuper_limit *const limit = &task->limits[i];
		const int is_late = limit->resource == RLIMIT_NPROC && task_joins(task, CLONE_NEWPID);

		*arg = (int32_t)i;
		if (is_late ? prepare_limit(limit) : set_limit(limit))
			return -1;
	}
	return 0;
}

int step_process_limit(struct task *task, int32_t *arg)
{
	for (uint32_t i = 0; i < task->plan->limits; i++) {
		*arg = (int32_t)i;
		if (task->limits[i].resource == RLIMIT_NPROC && set_limit(&task->limits[i]))
			return -1;
	}
	return 0;
}
