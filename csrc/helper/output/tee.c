/*
 * The tee process forwards the output of plain daemons to the master's standard output and error,
 * and keeps the most recent output in shared memory. One tee serves all daemons of a master and
 * exits after them.
 *
 * Each daemon has a ring buffer, which also queues its unsent output. A daemon blocks only when
 * that queue is full, as it would when writing directly. Complete lines are forwarded immediately,
 * so lines of different daemons do not mix. A partial line is forwarded after a short delay, except
 * on a labelled output that is not a terminal, where it is held until it is complete.
 *
 * In the plan, fds[0] is the shared memory: an array of rings, of which the first two are staging
 * buffers for the outputs. fds[1] and fds[2] are the master's standard output and error.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "helper/helper.h"
#include "helper/output/tee_lines.h"
#include "helper/output/tee_output.h"
#include "helper/output/tee_source.h"

static void handle_message(const struct lowsuper_tee_msg *message, int fd)
{
	struct source *source = &self.sources[message->place];

	switch (message->op) {
	case LOWSUPER_TEE_ADD:
		add_source(message, fd);
		break;
	case LOWSUPER_TEE_OUTPUT:
		flush(message->output);
		set_output(message->output, fd);
		break;
	case LOWSUPER_TEE_DROP:
		source->is_dropped = 1;
		free_if_done(message->place);
		break;
	case LOWSUPER_TEE_FOLLOW:
		if (source->is_used && source->ring->total != message->value)
			notify_master(LOWSUPER_TEE_NEW_DATA, message->place, source->ring->total);
		else
			source->is_followed = 1;
		break;
	case LOWSUPER_TEE_RELABEL:
		set_label(message);
		break;
	case LOWSUPER_TEE_MUTE:
		self.is_muted[message->place] = message->value != 0;
		break;
	case LOWSUPER_TEE_EXITED:
		source->exit_sync_id = message->value;
		break;
	case LOWSUPER_TEE_SYNC:
		self.sync_pending = 1;
		self.rounds = self.used / EVENTS + 1;
		self.sync_id = message->value;
		break;
	default:
		break;
	}
}

static void read_control(void)
{
	struct lowsuper_tee_msg message;
	int size, fd;

	while ((size = lowsuper_receive(self.control_fd, &message, sizeof message, &fd)) ==
	       sizeof message) {
		const int has_fd = message.op == LOWSUPER_TEE_ADD ||
				   message.op == LOWSUPER_TEE_OUTPUT;

		if (message.place < 0 || message.place >= self.slots || message.output < 0 ||
		    message.output > 1 || has_fd != (fd >= 0))
			_exit(127); /* only a bug in the master can cause this */
		handle_message(&message, fd);
	}
	/* ECONNRESET: the master closed with messages unread. Its own may still be queued. */
	if (size == -EAGAIN || size == -ECONNRESET)
		return;
	close(self.control_fd);
	self.control_fd = -1;
	for (int i = 0; i < self.count; i++)
		free_if_done(i);
}

/*
 * Confirm that all output written before the sync request has been forwarded. The master uses this
 * to log a daemon's exit after that daemon's last output.
 */
static void finish_sync(void)
{
	send_all(INT64_MAX); /* includes partial lines, where the output allows them */
	terminate_lines();
	self.sync_pending = self.partial_reported = 0;
	self.synced_id = self.sync_id;
	notify_master(LOWSUPER_TEE_SYNCED, 0, self.sync_id);
}

/* Setup and main loop. */

static void set_up(struct task *task)
{
	int fds[] =
		{ task->head.channel_fd, task->fds[0].fd, task->fds[1].fd, task->fds[2].fd, -1 };
	struct epoll_event event = { .events = EPOLLIN, .data.u64 = EVENT_CONTROL };
	struct stat status;

	prctl(PR_SET_NAME, "lowsuper-tee", 0, 0, 0);
	/* A new session avoids signals from the master's terminal. */
	if (setsid() < 0 || chdir("/"))
		task_fail(task, LOWSUPER_STEP_SETSID, errno, 0);
	/* The master has sized the memory to fit the resource limits. */
	if (fstat(fds[1], &status))
		task_fail(task, LOWSUPER_STEP_PLAN, errno, 0);
	self.slots = (int)((uint64_t)status.st_size / SLOT_SIZE);
	self.memory =
		mmap(NULL, (size_t)status.st_size, PROT_READ | PROT_WRITE, MAP_SHARED, fds[1], 0);
	self.epoll_fd = epoll_create1(EPOLL_CLOEXEC);
	if (self.memory == MAP_FAILED || self.epoll_fd < 0)
		task_fail(task, LOWSUPER_STEP_PLAN, errno, 0);
	self.pipes_left = pipe_budget();
	for (int i = 0; i < 2; i++) {
		self.outputs[i].writer.fd = -1;
		set_output(i, fcntl(fds[2 + i], F_DUPFD_CLOEXEC, 3));
		fds[2 + i] = self.outputs[i].writer.fd;
	}
	self.control_fd = fds[0];
	self.memory_fd = fds[1];
	fds[4] = self.epoll_fd;
	close_fds_except(fds, sizeof fds / sizeof *fds);
	/* Without capabilities, any process of this user could otherwise open our descriptors. */
	prctl(PR_SET_DUMPABLE, 0, 0, 0, 0);
	drop_capabilities(0);
	epoll_ctl(self.epoll_fd, EPOLL_CTL_ADD, self.control_fd, &event);
}

static int has_staged(void)
{
	return self.outputs[0].staged->total || self.outputs[1].staged->total;
}

/* Tell the master of a blockage that lasts. Returns whether one is still too young for that. */
static int report_blockages(int64_t now)
{
	int is_pending = 0;

	for (int i = 0; i < 2; i++) {
		struct output *output = &self.outputs[i];
		const int64_t since = output->blockage->since;

		if (!since || since == output->reported_since)
			continue;
		if (now - since < STALLED_MS * (int64_t)1000000) {
			is_pending = 1;
		} else {
			notify_master(LOWSUPER_TEE_BLOCKED, i, 0);
			output->reported_since = since;
		}
	}
	return is_pending;
}

void tee_run(struct task *task)
{
	struct epoll_event events[EVENTS];
	int delay = 0; /* a tee that was killed may have left staged lines */
	int64_t stalled_since = 0;

	if (task->plan->fds != 3)
		task_fail(task, LOWSUPER_STEP_PLAN, EINVAL, 7);
	set_up(task);
	while (self.control_fd >= 0 || self.used || has_staged()) {
		const int timeout =
			self.sync_pending ? 0 : delay < 0 && stalled_since ? STALLED_MS : delay;
		const int count = epoll_wait(self.epoll_fd, events, EVENTS, timeout);
		const int64_t now = boot_ns();

		self.has_written = 0;
		for (int i = 0; i < count; i++) {
			const uint64_t tag = events[i].data.u64;

			if (tag >= EVENT_OUTPUT)
				self.outputs[tag - EVENT_OUTPUT].is_blocked = 0;
			else if (tag == EVENT_CONTROL)
				read_control();
			else if (events[i].events & EPOLLHUP)
				hang_up_source((int)(tag / 2), (int)(tag % 2), now);
			else
				read_source((int)(tag / 2), (int)(tag % 2), now);
		}
		delay = send_all(now);
		if (report_blockages(now) && delay < 0)
			delay = STALLED_MS;
		if (self.sync_pending && (!count || !self.rounds--))
			finish_sync();
		if (self.control_fd >= 0 || !has_staged()) {
			stalled_since = 0;
		} else if (self.has_written || !stalled_since) {
			stalled_since = now;
		} else if (now - stalled_since >= DRAIN_NS) {
			drop_all();
			break;
		}
	}
	terminate_lines();
	for (int i = 0; i < 2; i++)
		report_loss(i);
	_exit(0);
}
