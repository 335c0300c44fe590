/* Report the result of a start to the master through the error pipe. */
#define _GNU_SOURCE
#include <sys/uio.h>
#include <unistd.h>

#include "helper/helper.h"
#include "protocol/plan.h"

int task_report(const struct task *task, enum lowsuper_step step, int err, int32_t arg)
{
	const struct lowsuper_error record = { .step = (int32_t)step, .err = err, .arg = arg };
	const struct iovec parts[] = { { (void *)&task->refusal, sizeof task->refusal },
				       { (void *)&record, sizeof record } };

	/* The write fails if the master has died. */
	if (task->refusal.reason)
		return writev(task->head.error_fd, parts, 2) < 0 ? -1 : 0;
	return write(task->head.error_fd, &record, sizeof record) < 0 ? -1 : 0;
}

void task_fail(const struct task *task, enum lowsuper_step step, int err, int32_t arg)
{
	task_report(task, step, err, arg);
	_exit(127);
}
