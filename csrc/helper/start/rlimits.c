/* The step that sets the daemon's resource limits. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/resource.h>
#include <unistd.h>

#include "common/subtree.h"
#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

/* Return the kernel's ceiling for RLIMIT_NOFILE, or 0 if unknown. See proc_sys_fs(5). */
static rlim_t read_nr_open(void)
{
	const int fd = open("/proc/sys/fs/nr_open", O_RDONLY | O_CLOEXEC);
	char text[16];
	ssize_t size;

	if (fd < 0)
		return 0;
	size = read(fd, text, sizeof text - 1);
	close(fd);
	text[size < 0 ? 0 : size] = '\0';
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
	if (limit->resource == RLIMIT_NOFILE && !set_limit_to(limit, read_nr_open()))
		return 0;
	if (getrlimit((__rlimit_resource_t)limit->resource, &current))
		return -1;
	return set_limit_to(limit, current.rlim_max);
}

/*
 * This step precedes the change of user, because only root can raise a hard limit. It follows the
 * mount steps, which need free descriptors. See setrlimit(2).
 */
int step_rlimits(struct task *task, int32_t *arg)
{
	for (uint32_t i = 0; i < task->plan->limits; i++) {
		*arg = (int32_t)i;
		if (set_limit(&task->limits[i]))
			return -1;
	}
	return 0;
}
