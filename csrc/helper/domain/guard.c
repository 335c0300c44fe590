/*
 * The guard kills the daemons that must not outlive the master. It waits on the master's pidfd and
 * then writes to cgroup.kill (Linux 5.14) of dumb/ and of each registered kill domain.
 *
 * A domain may have a deadline that the master must renew. An expired domain is killed even if the
 * master is alive, since it may be hung. Deadlines use CLOCK_BOOTTIME, so they include time spent
 * in suspend. See cgroups(7) and the kernel's cgroup-v2 document.
 *
 * During a shutdown, the guard also removes empty cgroups for the master, so that the two can use
 * different CPUs.
 *
 * The guard works only with descriptors, so pivot_root and removed paths do not affect it. Its
 * domain table has a fixed size; the master receives FULL when it overflows.
 *
 * In the plan, fds[0] is the instance's cgroup directory, fds[1] its dumb/cgroup.kill, fds[2] the
 * parent directory, and programs[0] the name of the instance's cgroup.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

#include "common/channel.h"
#include "common/syscalls.h"
#include "helper/helper.h"
#include "protocol/constants.h"
#include "protocol/guard_messages.h"
#include "protocol/plan.h"

#define DOMAINS_MAX LOWSUPER_GUARD_DOMAINS_MAX
#define DEPTH_MAX 16			/* nesting limit for cgroups created by a daemon */
#define KILL_ATTEMPTS 5			/* attempts to empty dumb/ */
#define KILL_WAIT_MS 1000		/* wait after each attempt */

struct domain {
	uint32_t id;
	uint32_t flags;
	int64_t deadline_ns;		/* 0: none */
	int kill_fd;			/* -1: this entry is free */
};

struct guard {
	int instance_fd;
	int kill_fd;
	int parent_fd;
	const char *name;
	int is_prepared;
	struct pollfd master;		/* fd is -1 after the master has died */
	struct pollfd control;
	struct pollfd timer;
	struct domain domains[DOMAINS_MAX];
};

static void disable_unused(const struct guard *guard);

static void notify_master(const struct guard *guard, int32_t op, uint32_t id)
{
	const struct lowsuper_guard_msg message = { .op = op, .id = id };

	if (guard->control.fd >= 0)
		lowsuper_send(guard->control.fd, &message, sizeof message, -1);
}

/* Errors are ignored. ENODEV means that the cgroup was removed, so it was already empty. */
static void kill_cgroup(int fd)
{
	if (write(fd, "1", 1) < 0)
		return;
}

static void remove_domain(struct domain *domain)
{
	close(domain->kill_fd);
	domain->kill_fd = -1;
}

static struct domain *find_domain(struct guard *guard, uint32_t id)
{
	for (int i = 0; i < DOMAINS_MAX; i++)
		if (guard->domains[i].kill_fd >= 0 && guard->domains[i].id == id)
			return &guard->domains[i];
	return NULL;
}

static struct domain *find_free(struct guard *guard)
{
	for (int i = 0; i < DOMAINS_MAX; i++)
		if (guard->domains[i].kill_fd < 0)
			return &guard->domains[i];
	return NULL;
}

/* Arm the timer for the earliest deadline, or disarm it if there is none. */
static void update_timer(struct guard *guard)
{
	int64_t first = 0;

	for (int i = 0; i < DOMAINS_MAX; i++) {
		const struct domain *domain = &guard->domains[i];

		if (domain->kill_fd >= 0 && domain->deadline_ns &&
		    (!first || domain->deadline_ns < first))
			first = domain->deadline_ns;
	}
	if (first && !guard->is_prepared) {
		guard->is_prepared = 1;
		prepare_for_deadline();
	}
	arm_timer(guard->timer.fd, first);
}

/* Return the deadline in LOWSUPER_GUARD_XATTR, or -1 if missing or invalid. Linux 3.7. */
static int64_t adopted_until(int kill_fd)
{
	char text[20];
	const ssize_t size =
		syscall(SYS_fgetxattr, kill_fd, LOWSUPER_GUARD_XATTR, text, sizeof text);
	int64_t value = 0;

	if (size <= 0 || size > 18)
		return -1;
	for (ssize_t i = 0; i < size; i++) {
		if (text[i] < '0' || text[i] > '9')
			return -1;
		value = value * 10 + (text[i] - '0');
	}
	return value;
}

/*
 * Return whether a new master has extended or cleared the domain's deadline since our master died.
 * The attribute is trusted only if our master was able to keep it up to date.
 */
static int is_adopted(const struct guard *guard, struct domain *domain, int64_t now)
{
	const int use_xattr = guard->master.fd < 0 && domain->flags & LOWSUPER_GUARD_HAS_XATTR;
	const int64_t until = use_xattr ? adopted_until(domain->kill_fd) : -1;

	if (until > now)
		domain->deadline_ns = until;
	else if (!until)
		remove_domain(domain);
	return until > now || !until;
}

static void expire_domains(struct guard *guard)
{
	const int64_t now = boot_ns();
	uint64_t ticks;

	if (read(guard->timer.fd, &ticks, sizeof ticks) < 0 && errno != EAGAIN)
		return;
	for (int i = 0; i < DOMAINS_MAX; i++) {
		struct domain *domain = &guard->domains[i];

		if (domain->kill_fd < 0 || !domain->deadline_ns || domain->deadline_ns > now ||
		    is_adopted(guard, domain, now))
			continue;
		kill_cgroup(domain->kill_fd);
		remove_domain(domain);
		notify_master(guard, LOWSUPER_GUARD_EXPIRED, domain->id);
	}
	update_timer(guard);
}

/*
 * Add or renew a domain, taking ownership of `kill_fd`. It is -1 for a renewal, or if the
 * descriptor limit prevented its receipt. A failed ADD is answered with FULL.
 */
static void add_domain(struct guard *guard, const struct lowsuper_guard_msg *message, int kill_fd)
{
	struct domain *domain = find_domain(guard, message->id);

	if (domain && kill_fd >= 0)
		remove_domain(domain);
	else if (kill_fd >= 0)
		domain = find_free(guard);
	else if (domain)
		kill_fd = domain->kill_fd;
	if (!domain) {
		if (kill_fd >= 0)
			close(kill_fd);
		if (message->op == LOWSUPER_GUARD_ADD)
			notify_master(guard, LOWSUPER_GUARD_FULL, message->id);
		return;
	}
	*domain = (struct domain){
		.id = message->id,
		.flags = message->flags,
		/* Treat a negative deadline as already expired. */
		.deadline_ns = message->deadline_ns < 0 ? 1 : message->deadline_ns,
		.kill_fd = kill_fd,
	};
	update_timer(guard);
	if (message->flags & LOWSUPER_GUARD_WANTS_ACK)
		notify_master(guard, LOWSUPER_GUARD_GUARDED, message->id);
}

static void handle_message(struct guard *guard, const struct lowsuper_guard_msg *message,
			   int passed_fd)
{
	if (message->op == LOWSUPER_GUARD_ADD || message->op == LOWSUPER_GUARD_RENEW) {
		add_domain(guard, message, passed_fd);
		return;
	}
	if (passed_fd >= 0)
		close(passed_fd);
	if (message->op == LOWSUPER_GUARD_QUIT)
		_exit(0);
	if (message->op == LOWSUPER_GUARD_DISABLE) {
		disable_unused(guard);
		notify_master(guard, LOWSUPER_GUARD_READY, 0);
	}
	if (message->op == LOWSUPER_GUARD_DROP) {
		struct domain *domain = find_domain(guard, message->id);

		if (domain)
			remove_domain(domain);
		update_timer(guard);
	}
}

/*
 * Remove an empty cgroup in dumb/. The master may have fewer privileges than the guard, so the name
 * must not lead out of that directory. Errors are ignored: the final cleanup tries again.
 */
static void remove_leaf(const struct guard *guard, const char *name)
{
	char path[sizeof "dumb/" + NAME_MAX] = "dumb/";

	if (*name && !strchr(name, '/'))
		unlinkat(guard->instance_fd, strcat(path, name), AT_REMOVEDIR);
}

/* Handle one control message. Returns whether a message was received. */
static int read_control(struct guard *guard)
{
	struct {
		struct lowsuper_guard_msg head;
		char name[NAME_MAX + 1];	/* the last byte is never overwritten */
	} message = { 0 };
	int passed_fd;
	const int size = lowsuper_receive(guard->control.fd, &message,
					  sizeof message.head + NAME_MAX, &passed_fd);

	if (size == (int)sizeof message.head)
		handle_message(guard, &message.head, passed_fd);
	else if (passed_fd >= 0)
		close(passed_fd);
	if (message.head.op == LOWSUPER_GUARD_REMOVE)
		remove_leaf(guard, message.name);
	/* The socket was closed. The master's exit is detected separately, through its pidfd. */
	if (size == 0 || (size < 0 && size != -EAGAIN))
		guard->control.fd = -1;
	return size > 0;
}

/* Read the queued messages first: a renewal may have been sent just before the deadline. */
static void on_deadline(struct guard *guard)
{
	while (guard->control.fd >= 0 && read_control(guard))
		;
	expire_domains(guard);
}

/* Return whether cgroup.events has "populated 1", which has always been its first line. */
static int is_populated(int events_fd)
{
	static const char expected[] = "populated 1";
	char text[sizeof expected - 1];

	if (pread(events_fd, text, sizeof text, 0) != (ssize_t)sizeof text)
		return 0;
	for (size_t i = 0; i < sizeof text; i++)
		if (text[i] != expected[i])
			return 0;
	return 1;
}

/* Return whether a cgroup or any of its descendants contains a process. */
static int has_processes(int dir_fd, const char *events_path)
{
	const int fd = openat(dir_fd, events_path, O_RDONLY | O_CLOEXEC);
	const int live = fd >= 0 && is_populated(fd);

	if (fd >= 0)
		close(fd);
	return live;
}

/*
 * Remove the empty cgroups below `dir_fd`, and close `dir_fd`. A populated cgroup keeps its whole
 * subtree, because a running daemon may have created cgroups for later use.
 */
static void remove_below(int dir_fd, int depth)
{
	char buffer[2048] __attribute__((aligned(8)));
	ssize_t size;

	while ((size = sys_getdents(dir_fd, buffer, sizeof buffer)) > 0) {
		for (ssize_t pos = 0; pos < size;) {
			const struct sys_dirent *entry = (const void *)(buffer + pos);

			pos += entry->d_reclen;
			if (entry->d_type != DT_DIR || entry->d_name[0] == '.')
				continue;
			if (depth < DEPTH_MAX && unlinkat(dir_fd, entry->d_name, AT_REMOVEDIR)) {
				const int fd = openat(dir_fd, entry->d_name,
						      O_RDONLY | O_DIRECTORY | O_NOFOLLOW |
						      O_CLOEXEC);

				if (fd < 0)
					continue;
				if (has_processes(fd, "cgroup.events")) {
					close(fd);
					continue;
				}
				remove_below(fd, depth + 1);
				unlinkat(dir_fd, entry->d_name, AT_REMOVEDIR);
			}
		}
	}
	close(dir_fd);
}

/* Return whether the instance's cgroup has sibling cgroups. */
static int has_siblings(const struct guard *guard)
{
	char buffer[2048] __attribute__((aligned(8)));
	const int fd = openat(guard->parent_fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	ssize_t size;
	int others = 0;

	while (fd >= 0 && (size = sys_getdents(fd, buffer, sizeof buffer)) > 0) {
		for (ssize_t pos = 0; pos < size;) {
			const struct sys_dirent *entry = (const void *)(buffer + pos);

			pos += entry->d_reclen;
			if (entry->d_type == DT_DIR && entry->d_name[0] != '.')
				others++;
		}
	}
	if (fd >= 0)
		close(fd);
	return others > 1;
}

/* Disable all controllers in a cgroup.subtree_control file. */
static void disable_controllers(int dir_fd, const char *path)
{
	char names[512];
	char command[64] = "-";
	const int fd = openat(dir_fd, path, O_RDWR | O_CLOEXEC);
	const ssize_t size = fd < 0 ? 0 : pread(fd, names, sizeof names, 0);
	size_t length = 1;

	for (ssize_t i = 0; i < size; i++) {
		if (names[i] != ' ' && names[i] != '\n') {
			if (length < sizeof command)
				command[length++] = names[i];
			continue;
		}
		/* EBUSY: a child cgroup still enables this controller for its own children. */
		if (length > 1 && write(fd, command, length) < 0)
			errno = 0;
		length = 1;
	}
	if (fd >= 0)
		close(fd);
}

/* Running smart daemons keep their controllers. The kernel then refuses those further up. */
static void disable_unused(const struct guard *guard)
{
	disable_controllers(guard->instance_fd, "dumb/cgroup.subtree_control");
	if (!has_processes(guard->instance_fd, "smart/cgroup.events"))
		disable_controllers(guard->instance_fd, "smart/cgroup.subtree_control");
	disable_controllers(guard->instance_fd, "cgroup.subtree_control");
	if (!has_siblings(guard))
		disable_controllers(guard->parent_fd, "cgroup.subtree_control");
}

static int enter_parent(const struct guard *guard)
{
	const int fd = openat(guard->parent_fd, "cgroup.procs", O_WRONLY | O_CLOEXEC);
	const int failed = fd >= 0 && write(fd, "0", 1) < 0 ? errno : 0;

	if (fd >= 0)
		close(fd);
	return failed;
}

/* Wait up to KILL_WAIT_MS for a cgroup to become empty. Returns whether it is empty. */
static int wait_until_empty(struct guard *guard, const char *events_path)
{
	const int fd = openat(guard->instance_fd, events_path, O_RDONLY | O_CLOEXEC);
	const int64_t deadline = boot_ns() + KILL_WAIT_MS * (int64_t)1000000;
	int populated;

	if (fd < 0)
		return 1;
	while ((populated = is_populated(fd))) {
		const int64_t left = deadline - boot_ns();
		struct pollfd polled[] = { { .fd = fd, .events = POLLPRI }, guard->timer };

		if (left <= 0)
			break;
		if (poll(polled, 2, (int)(left / 1000000 + 1)) > 0 && polled[1].revents)
			/* domains that survive the master keep their deadlines */
			expire_domains(guard);
	}
	close(fd);
	return !populated;
}

static void remove_group(const struct guard *guard, const char *name)
{
	const int fd = openat(guard->instance_fd, name,
			      O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);

	if (fd >= 0)
		remove_below(fd, 0);
	unlinkat(guard->instance_fd, name, AT_REMOVEDIR);
}

static void remove_cgroups(struct guard *guard)
{
	const int smart_running = has_processes(guard->instance_fd, "smart/cgroup.events");
	int enter_error;

	/*
	 * The guard may be in the master's leaf cgroup and must leave it before removing it. Moving
	 * to the parent fails with EBUSY while the controllers that the master enabled for limits
	 * are active. If a smart daemon or a sibling cgroup still needs them, the leaf remains and
	 * the next master removes it.
	 */
	enter_error = enter_parent(guard);
	if (enter_error == EBUSY) {
		disable_unused(guard);
		enter_error = enter_parent(guard);
	}
	remove_group(guard, "dumb");
	remove_group(guard, "smart");
	/* The master's auxiliary processes share its leaf, and may still be exiting. */
	if (!smart_running && !enter_error)
		wait_until_empty(guard, "master/cgroup.events");
	remove_group(guard, "master");
	unlinkat(guard->parent_fd, guard->name, AT_REMOVEDIR);
}

/*
 * Race: a newly cloned helper may join its cgroup after the kill. It normally notices that the
 * master is dead and exits; the kill is repeated in case it does not.
 */
static void kill_plain_daemons(struct guard *guard)
{
	for (int attempt = 0; attempt < KILL_ATTEMPTS; attempt++) {
		kill_cgroup(guard->kill_fd);
		if (wait_until_empty(guard, "dumb/cgroup.events"))
			break;
	}
}

static void on_master_exit(struct guard *guard)
{
	/* Handle the master's last messages. No more can arrive, so the loop terminates. */
	while (guard->control.fd >= 0 && read_control(guard))
		;
	guard->master.fd = -1;
	guard->control.fd = -1;
	for (int i = 0; i < DOMAINS_MAX; i++) {
		struct domain *domain = &guard->domains[i];

		if (domain->kill_fd < 0)
			continue;
		if (!(domain->flags & LOWSUPER_GUARD_SURVIVES))
			kill_cgroup(domain->kill_fd);
		/* A surviving domain remains subject to its deadline. */
		if (!(domain->flags & LOWSUPER_GUARD_SURVIVES) || !domain->deadline_ns)
			remove_domain(domain);
	}
	update_timer(guard);
	kill_plain_daemons(guard);
	remove_cgroups(guard);
	/*
	 * Closing the directory releases the instance lock, which a new master may be waiting for.
	 */
	close(guard->instance_fd);
	close(guard->parent_fd);
	close(guard->kill_fd);
}

static int has_domains(const struct guard *guard)
{
	for (int i = 0; i < DOMAINS_MAX; i++)
		if (guard->domains[i].kill_fd >= 0)
			return 1;
	return 0;
}

static void set_up(struct task *task, struct guard *guard)
{
	int fds[] = { task->head.master_fd, task->head.channel_fd, task->fds[0].fd, task->fds[1].fd,
		      task->fds[2].fd, STDERR_FILENO, -1 };
	int fd;

	prctl(PR_SET_NAME, "lowsuper-guard", 0, 0, 0);
	/* A master that has dropped its privileges cannot signal the guard, even by exiting. */
	continue_on_input(task->head.channel_fd);
	/* A new session avoids signals sent to the master's terminal or process group. */
	if (setsid() < 0 || chdir("/"))
		task_fail(task, LOWSUPER_STEP_SETSID, errno, 0);
	fd = open("/proc/self/oom_score_adj", O_WRONLY | O_CLOEXEC);
	/* Best effort: the guard is small, so the OOM killer is unlikely to select it anyway. */
	if (fd >= 0 && write(fd, "-1000", 5) < 0)
		errno = 0;
	if (fd >= 0)
		close(fd);
	guard->timer.fd = timerfd_create(CLOCK_BOOTTIME, TFD_CLOEXEC | TFD_NONBLOCK);
	if (guard->timer.fd < 0)
		task_fail(task, LOWSUPER_STEP_FENCE, errno, 0);
	fds[6] = guard->timer.fd;
	close_fds_except(fds, sizeof fds / sizeof *fds);
}

void guard_run(struct task *task)
{
	static struct guard guard LARGE_VARIABLE;

	if (task->plan->fds != 3 || task->plan->programs != 1)
		task_fail(task, LOWSUPER_STEP_PLAN, EINVAL, 5);
	guard.instance_fd = task->fds[0].fd;
	guard.kill_fd = task->fds[1].fd;
	guard.parent_fd = task->fds[2].fd;
	guard.name = task->programs[0];
	guard.master = (struct pollfd){ .fd = task->head.master_fd, .events = POLLIN };
	guard.control = (struct pollfd){ .fd = task->head.channel_fd, .events = POLLIN };
	guard.timer = (struct pollfd){ .fd = -1, .events = POLLIN };
	for (int i = 0; i < DOMAINS_MAX; i++)
		guard.domains[i].kill_fd = -1;
	set_up(task, &guard);
	notify_master(&guard, LOWSUPER_GUARD_READY, 0);

	while (guard.master.fd >= 0 || has_domains(&guard)) {
		struct pollfd polled[] = { guard.control, guard.timer, guard.master };

		if (poll(polled, 3, -1) < 0)
			continue;
		if (polled[0].revents)
			read_control(&guard);
		if (polled[1].revents)
			on_deadline(&guard);
		if (polled[2].revents)
			on_master_exit(&guard);
	}
	/* The next master removes the cgroups of domains that ran until their deadline. */
	_exit(0);
}
