/*
 * Read and parse the spawn plan from its memfd. The master is trusted, so the checks only detect a
 * format mismatch between the master and the helper.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "helper/helper.h"
#include "protocol/constants.h"
#include "protocol/plan.h"

/* Build a NULL-terminated array of the next `count` strings, advancing `*pos` and `*slots`. */
static char **parse_strings(char **pos, char ***slots, uint32_t count)
{
	char **strings = *slots;

	for (uint32_t i = 0; i < count; i++) {
		strings[i] = *pos;
		while (*(*pos)++)
			;
	}
	strings[count] = NULL;
	*slots += count + 1;
	return strings;
}

static uint32_t count_paths(const struct task *task)
{
	uint32_t paths = 0;

	for (uint32_t i = 0; i < task->plan->fds; i++)
		paths += task->fds[i].fd == -1;
	return paths;
}

static void parse_plan(struct task *task, char *bytes, size_t size, char **slots)
{
	const struct lowsuper_plan *plan = (void *)bytes;
	const uint64_t start = sizeof *plan + (uint64_t)plan->limits * sizeof *task->limits +
			       (uint64_t)plan->fds * sizeof *task->fds +
			       (uint64_t)plan->mounts * sizeof *task->mounts +
			       (uint64_t)plan->groups * sizeof *task->groups +
			       (uint64_t)plan->settings * sizeof *task->settings +
			       (uint64_t)plan->filter * sizeof *task->filter +
			       (plan->flags & LOWSUPER_JOINS ? sizeof *task->join : 0);
	char *pos = bytes + start;
	uint64_t expected, found = 0;

	if (plan->magic != LOWSUPER_PLAN_MAGIC || start + plan->string_bytes != size)
		task_fail(task, LOWSUPER_STEP_PLAN, EINVAL, 0);
	task->plan = plan;
	task->limits = (void *)(plan + 1);
	task->fds = (void *)(uintptr_t)(task->limits + plan->limits);
	task->mounts = (void *)(task->fds + plan->fds);
	task->groups = (void *)(task->mounts + plan->mounts);
	task->settings = (const void *)(task->groups + plan->groups);
	task->filter = (const void *)(task->settings + plan->settings);
	if (plan->flags & LOWSUPER_JOINS)
		task->join = (const void *)(task->filter + plan->filter);
	for (uint32_t i = 0; i < plan->string_bytes; i++)
		found += !pos[i];
	expected = (plan->flags & LOWSUPER_HAS_CHDIR ? 1u : 0u) +
		   (plan->flags & LOWSUPER_HAS_ROOT ? 1u : 0u) +
		   (plan->flags & LOWSUPER_HAS_HOSTNAME ? 1u : 0u) +
		   (plan->flags & LOWSUPER_HAS_LOG ? 1u : 0u) +
		   (plan->flags & LOWSUPER_HAS_SHELL ? 1u : 0u) +
		   (plan->flags & LOWSUPER_HAS_NETNS ? 1u : 0u) + (uint64_t)plan->programs +
		   plan->argv + plan->envp + count_paths(task) + (uint64_t)plan->mounts * 2;
	if (plan->flags & LOWSUPER_HAS_EXPOSED && found > expected + 1 && !bytes[size - 2])
		expected = found;
	else if (plan->flags & LOWSUPER_HAS_EXPOSED)
		task_fail(task, LOWSUPER_STEP_PLAN, EINVAL, 1);
	if (found != expected || (found && bytes[size - 1]))
		task_fail(task, LOWSUPER_STEP_PLAN, EINVAL, 1);

	if (plan->flags & LOWSUPER_HAS_CHDIR)
		task->chdir = *parse_strings(&pos, &slots, 1);
	if (plan->flags & LOWSUPER_HAS_ROOT)
		task->root = *parse_strings(&pos, &slots, 1);
	if (plan->flags & LOWSUPER_HAS_HOSTNAME)
		task->hostname = *parse_strings(&pos, &slots, 1);
	if (plan->flags & LOWSUPER_HAS_LOG)
		task->log = *parse_strings(&pos, &slots, 1);
	if (plan->flags & LOWSUPER_HAS_NETNS)
		task->netns = *parse_strings(&pos, &slots, 1);
	if (plan->flags & LOWSUPER_HAS_SHELL)
		task->shell = *parse_strings(&pos, &slots, 1);
	task->programs = parse_strings(&pos, &slots, plan->programs);
	slots++; /* room to put the shell before the arguments */
	task->argv = parse_strings(&pos, &slots, plan->argv);
	task->envp = parse_strings(&pos, &slots, plan->envp);
	task->paths = parse_strings(&pos, &slots, count_paths(task));
	task->mount_paths = parse_strings(&pos, &slots, plan->mounts * 2);
	if (plan->flags & LOWSUPER_HAS_EXPOSED)
		task->exposed = pos;
}

void task_read(struct task *task, int fd)
{
	/* A plan that fits here, like that of a relay, needs no page of its own. */
	static _Alignas(8) char small[2304];
	struct lowsuper_head head;
	struct stat status;
	size_t size, done = 0, capacity;
	char *bytes = small;

	/* Use pread because the master's write left the shared file offset at the end. */
	if (pread(fd, &head, sizeof head, 0) != (ssize_t)sizeof head || fstat(fd, &status))
		_exit(127);
	*task = (struct task){ .head = head, .log_fd = -1, .reaper_fd = -1 };
	size = (size_t)status.st_size - sizeof head;
	/* Reserve pointers for at most `size` strings, the terminators of 11 arrays and argv[-1]. */
	capacity = size + 8 + (size + 8 + 12) * sizeof(char *);
	if (capacity > sizeof small)
		bytes = mmap(NULL, capacity, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	if (bytes == MAP_FAILED)
		task_fail(task, LOWSUPER_STEP_PLAN, errno, 2);
	while (done < size) {
		ssize_t nread = pread(fd, bytes + done, size - done,
				      (off_t)(sizeof head + done));

		if (nread <= 0)
			task_fail(task, LOWSUPER_STEP_PLAN, nread ? errno : EIO, 3);
		done += (size_t)nread;
	}
	close(fd);
	if (size < sizeof *task->plan)
		task_fail(task, LOWSUPER_STEP_PLAN, EINVAL, 4);
	/* The aligned pointer arrays follow the plan. Their unused pages are never allocated. */
	parse_plan(task, bytes, size, (void *)(bytes + (size + 7) / 8 * 8));
}
