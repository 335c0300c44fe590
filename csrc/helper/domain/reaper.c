/*
 * The PID 1 that a daemon in an image sees.
 *
 * Images write to /proc/1/fd/1, and a process that may do so may also trace PID 1. The keeper must
 * not be exposed in this way: it is root on the host, talks to the master and enforces the fence.
 * It therefore creates a nested PID namespace with two children, the reaper (PID 1) and the daemon
 * (PID 2). The reaper has the daemon's namespaces, user and output, and no capabilities. It runs
 * from a read-only mount, because /proc/1/exe would otherwise lead to a writable file on the host.
 *
 * The daemon's orphans are reparented to the reaper. When the daemon exits, the reaper exits too,
 * or else writes one byte to the keeper's pipe and waits for the orphans.
 */
#define _GNU_SOURCE
#include <elf.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/audit.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stddef.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/channel.h"
#include "common/subtree.h"
#include "common/syscalls.h"
#include "helper/helper.h"
#include "helper/start/steps.h"
#include "protocol/plan.h"

#define RESPONSE_TIMEOUT_MS 1000

/* The reaper's descriptors. The kernel assigns the lowest free number to each one received. */
enum { SOCKET_FD, OUTPUT_FD, ERROR_FD, PIPE_FD, DAEMON_FD, FD_COUNT };

/* The daemon's process sends this three times: with its output, its errors and its pidfd. */
struct request {
	uint32_t uid;
	uint32_t gid;
	uint32_t namespaces;
	uint32_t is_filtered;
};

static int wait_readable(int fd)
{
	struct pollfd polled = { .fd = fd, .events = POLLIN };

	return (int)syscall(SYS_ppoll, &polled, 1, NULL, NULL, 0);
}

/* Send errno to the daemon's process, and stay until it has reported the error. */
static _Noreturn void fail(int socket_fd)
{
	const int32_t err = errno ? errno : EIO;
	struct request ignored;

	lowsuper_send(socket_fd, &err, sizeof err, -1);
	while (read(socket_fd, &ignored, sizeof ignored) > 0)
		;
	_exit(127);
}

static _Noreturn void execute_reaper(int socket_fd, int pipe_fd)
{
	static char name[] = REAPER_NAME;
	char *const argv[] = { name, NULL };
	const int program = clone_read_only("/proc/self/exe");
	int fds[] = { socket_fd, pipe_fd, program };

	if (program < 0)
		fail(socket_fd);
	for (int i = 0; i < 3; i++)
		if ((fds[i] = fcntl(fds[i], F_DUPFD_CLOEXEC, FD_COUNT)) < 0)
			fail(socket_fd);
	if (set_all_cloexec() || dup2(fds[0], SOCKET_FD) < 0 || dup2(fds[1], PIPE_FD) < 0)
		fail(fds[0]);
	syscall(SYS_execveat, fds[2], "", argv, &argv[1], AT_EMPTY_PATH);
	fail(SOCKET_FD);
}

int reaper_start(struct task *task)
{
	int sockets[2], pipe_fds[2];
	pid_t pid;

	if (syscall(SYS_socketpair, AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, sockets) ||
	    pipe2(pipe_fds, O_CLOEXEC | O_NONBLOCK) || syscall(SYS_unshare, CLONE_NEWPID) ||
	    (pid = fork()) < 0)
		task_fail(task, LOWSUPER_STEP_REAPER, errno, 0);
	if (pid == 0) {
		close(sockets[0]);
		close(task->head.error_fd);
		execute_reaper(sockets[1], pipe_fds[1]);
	}
	close(sockets[1]);
	close(pipe_fds[1]);
	task->reaper_fd = sockets[0];
	return pipe_fds[0];
}

int reaper_has_orphans(int pipe_fd, int fence_fd)
{
	struct pollfd polled[] = { { .fd = pipe_fd, .events = POLLIN },
				   { .fd = fence_fd, .events = POLLIN } };

	/* The daemon may have taken over the reaper, so only end of file is trusted. */
	poll(polled, 2, RESPONSE_TIMEOUT_MS);
	return polled[0].revents != POLLHUP;
}

/* Let the reaper follow this process, and wait until it has given up its privileges. */
int step_reaper(struct task *task, int32_t *arg)
{
	const struct lowsuper_plan *const plan = task->plan;
	const struct request request = {
		.uid = plan->flags & LOWSUPER_HAS_UID ? plan->uid : 0,
		.gid = plan->flags & LOWSUPER_HAS_GID ? plan->gid : 0,
		.namespaces = plan->namespaces | (task->netns ? CLONE_NEWNET : 0),
		.is_filtered = plan->filter != 0,
	};
	int fds[] = { STDOUT_FILENO, STDERR_FILENO, -1 };
	int32_t err = ESRCH;

	(void)arg;
	if (task->reaper_fd < 0)
		return 0;
	if ((fds[2] = sys_pidfd_open(getpid())) < 0)
		return -1;
	for (int i = 0; i < 3; i++)
		if ((errno = -lowsuper_send(task->reaper_fd, &request, sizeof request, fds[i])))
			return -1;
	if (read(task->reaper_fd, &err, sizeof err) < 0)
		return -1;
	errno = err;
	return err ? -1 : close(fds[2]) | close(task->reaper_fd);
}

static int receive_fd(struct request *request, int expected)
{
	int32_t fd;

	wait_readable(SOCKET_FD);
	if (lowsuper_receive(SOCKET_FD, request, sizeof *request, &fd) == 0)
		_exit(0); /* the start has failed */
	errno = EBADF;
	return fd == expected ? 0 : -1;
}

/* Return the AUDIT_ARCH_* value of this program, which is derived from its ELF header. */
static uint32_t own_architecture(void)
{
	extern const Elf32_Ehdr __ehdr_start; /* the fields used are the same in Elf64_Ehdr */
	const unsigned char *const ident = __ehdr_start.e_ident;

	return __ehdr_start.e_machine | (ident[EI_CLASS] == ELFCLASS64 ? __AUDIT_ARCH_64BIT : 0) |
	       (ident[EI_DATA] == ELFDATA2LSB ? __AUDIT_ARCH_LE : 0);
}

/* Allow only what the reaper still needs, so that it is no way around the daemon's filter. */
static int install_filter(void)
{
	struct sock_filter code[] = {
		BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, arch)),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, own_architecture(), 0, 6),
		BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_write, 5, 0),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_close, 4, 0),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_ppoll, 3, 0),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_wait4, 2, 0),
		BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_exit_group, 1, 0),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM),
		BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
	};
	const struct sock_fprog program = { .len = sizeof code / sizeof *code, .filter = code };

	return (int)syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &program);
}

static int confine(const struct request *request)
{
	const uid_t uid = request->uid;
	const gid_t gid = request->gid;

	if (syscall(SYS_setns, DAEMON_FD, request->namespaces) || setgroups(0, NULL) ||
	    setresgid(gid, gid, gid) || setresuid(uid, uid, uid))
		return -1;
	drop_capabilities(0);
	/* A change of user clears this flag, without which /proc/1/fd belongs to root. */
	if (prctl(PR_SET_DUMPABLE, 1, 0, 0, 0))
		return -1;
	return request->is_filtered ? install_filter() : 0;
}

void reaper_run(void)
{
	const struct sigaction reap = { .sa_handler = SIG_IGN };
	const int32_t success = 0;
	struct request request;

	prctl(PR_SET_NAME, REAPER_NAME, 0, 0, 0);
	if (setsid() < 0 || sigaction(SIGCHLD, &reap, NULL) || receive_fd(&request, OUTPUT_FD) ||
	    receive_fd(&request, ERROR_FD) || receive_fd(&request, DAEMON_FD) ||
	    confine(&request) || write(SOCKET_FD, &success, sizeof success) < 0)
		fail(SOCKET_FD);
	close(SOCKET_FD);
	while (wait_readable(DAEMON_FD) < 0 && errno == EINTR)
		;
	/* While SIGCHLD is ignored, a blocking wait returns only when no child is left. */
	if (waitpid(-1, NULL, WNOHANG | __WALL) >= 0 && write(PIPE_FD, "", 1) == 1)
		while (waitpid(-1, NULL, __WALL) >= 0 || errno == EINTR)
			;
	_exit(0);
}
