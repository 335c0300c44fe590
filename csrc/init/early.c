/*
 * Start daemons that have no dependencies before the master has loaded. See EARLY DAEMONS in
 * lowsuper-init(8).
 *
 * This code runs in the process that then executes the master, so the daemons are the master's
 * children, are in their usual cgroups and die with it. Their spawn plans were generated in advance
 * by the master's code and use the same helper (spawn.c). The boot plan is valid only for one
 * release and for specific file contents. On a mismatch the master starts the daemons as usual.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <net/if.h>
#include <poll.h>
#include <signal.h>
#include <string.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common/spawn.h"
#include "common/syscalls.h"
#include "init/init.h"
#include "protocol/boot_plan.h"
#include "protocol/constants.h"
#include "protocol/plan.h"

#define PLAN "/etc/lowsuper/init.plan"
#define EXEC_WAIT_MS 10			/* maximum wait for a daemon's execve */
#define PARAM_PREFIX "lowsuper."	/* prefix of lowsuper's kernel parameters */

#ifndef LOWSUPER_VERSION
#define LOWSUPER_VERSION "(not from a release)"
#endif

struct early {
	char **envp;
	int result;			/* memfd of results for the master, or -1 */
	int helper, dumb;
	struct lowsuper_early header;
	const char *leaf;		/* cgroup name of the next daemon */
	int has_pipe, place;
};

/* Move `fd` to the high range, which daemons do not inherit, and keep it open across execve. */
static int keep_for_master(int fd)
{
	const int kept = fd < 0 ? -1 : fcntl(fd, F_DUPFD, LOWSUPER_HIGH_FD);

	if (fd >= 0)
		close(fd);
	return kept;
}

static const char *next_string(const char *text)
{
	while (*text++)
		;
	return text;
}

/* Return whether a file has this checksum, which is the 64-bit FNV-1a of its content. */
static int has_checksum(const char *path, uint64_t expected)
{
	const int fd = open(path, O_RDONLY | O_CLOEXEC);
	uint64_t checksum = 0xcbf29ce484222325;
	unsigned char part[512];
	ssize_t count;

	while ((count = read(fd, part, sizeof part)) > 0)
		for (ssize_t i = 0; i < count; i++)
			checksum = (checksum ^ part[i]) * 0x100000001b3;
	close(fd);
	return !count && checksum == expected;
}

static int has_environment(char **envp, const char *text, const char *end)
{
	for (; *envp && text < end && !strcmp(*envp, text); envp++)
		text = next_string(text);
	return !*envp && text == end;
}

/* Return whether `target` is already a mount point, for example from an initramfs. */
static int is_mounted(const char *target)
{
	const int fd = open(target, O_PATH | O_CLOEXEC);
	const int parent = openat(fd, "..", O_PATH | O_CLOEXEC);
	struct stat inner, outer;
	const int is_other = !fstat(fd, &inner) && !fstat(parent, &outer) &&
			     inner.st_dev != outer.st_dev;

	close(fd);
	close(parent);
	return is_other;
}

/* Errors are ignored because the master retries the mount and reports them. */
static void apply_mount(const char *type, uint64_t flags)
{
	const char *const source = next_string(type), *const target = next_string(source);

	syscall(SYS_mkdirat, AT_FDCWD, target, 0755);
	if (!is_mounted(target))
		mount(source, target, type, (unsigned long)flags, next_string(target));
}

void prepare_dev(void)
{
	static const char *const links[][2] = {
		{ "/proc/self/fd", "/dev/fd" },
		{ "/proc/self/fd/0", "/dev/stdin" },
		{ "/proc/self/fd/1", "/dev/stdout" },
		{ "/proc/self/fd/2", "/dev/stderr" },
	};

	apply_mount("devtmpfs\0dev\0/dev\0mode=0755", MS_NOSUID);
	for (size_t i = 0; i < sizeof links / sizeof *links; i++)
		(void)!symlink(links[i][0], links[i][1]);
}

/* See netdevice(7). */
static void set_loopback_up(void)
{
	struct ifreq request = { .ifr_name = "lo" };
	const int fd = (int)syscall(SYS_socket, AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);

	if (!ioctl(fd, SIOCGIFFLAGS, &request)) {
		request.ifr_flags |= IFF_UP;
		ioctl(fd, SIOCSIFFLAGS, &request);
	}
	close(fd);
}

/* A lowsuper.* kernel parameter may select another configuration, a shell or debug output. */
static int has_lowsuper_param(void)
{
	const int fd = open("/proc/cmdline", O_RDONLY | O_CLOEXEC);
	char line[4096];
	const ssize_t size = read(fd, line, sizeof line - 1);

	close(fd);
	for (ssize_t i = 0, matched = 0; i < size; i++) {
		matched = line[i] == PARAM_PREFIX[matched] ? matched + 1 : line[i] == *PARAM_PREFIX;
		if (!PARAM_PREFIX[matched])
			return 1;
	}
	return size < 0;
}

static int make_directory(int parent, const char *name, mode_t mode)
{
	syscall(SYS_mkdirat, parent, name, mode);
	return openat(parent, name, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
}

/* Create and lock the instance's cgroup as cgroup/tree.py does. Returns an error text or NULL. */
static const char *lock_tree(struct early *early, const char *path)
{
	struct lowsuper_early *const header = &early->header;

	if (has_lowsuper_param())
		return "the kernel command line has a lowsuper.* parameter";
	set_loopback_up();
	header->base_fd = keep_for_master(make_directory(AT_FDCWD, path, 0711));
	header->parent_fd =
		keep_for_master(openat(header->base_fd, "..", O_RDONLY | O_DIRECTORY | O_CLOEXEC));
	early->dumb = make_directory(header->base_fd, "dumb", 0755);
	early->result = keep_for_master(memfd_create("lowsuper-early", 0));
	if (early->dumb < 0 || header->parent_fd < 0 || early->result < 0 ||
	    syscall(SYS_flock, header->base_fd, LOCK_EX | LOCK_NB) ||
	    write(early->result, header, sizeof *header) < 0) {
		close(early->result);
		early->result = -1;
		return "cannot create or lock the cgroup";
	}
	/* Orphans of the daemons must be reparented to the future master. */
	prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0);
	return NULL;
}

/* Create the pipe for a daemon's standard output and error, as log/tee.py does. */
static int open_output(const struct lowsuper_plan *plan, int32_t ends[2])
{
	int pipe[2];

	if (pipe2(pipe, O_CLOEXEC))
		return -1;
	fcntl(pipe[0], F_SETFL, O_NONBLOCK);
	if (plan->flags & LOWSUPER_HAS_UID)
		/* so the daemon can open /dev/stdout */
		(void)!fchown(pipe[1], plan->uid, (gid_t)-1);
	ends[0] = keep_for_master(pipe[0]);
	ends[1] = keep_for_master(pipe[1]);
	return 0;
}

/* Spawn a daemon while descriptors 1 and 2 are temporarily redirected to its pipe. */
static int spawn(struct early *early, struct lowsuper_early_daemon *daemon, const char *plan,
		 int32_t size)
{
	struct lowsuper_spawn request = {
		.helper_fd = early->helper,
		.master_fd = sys_pidfd_open(getpid()),
		.leaf_fd = daemon->leaf_fd,
		.role = LOWSUPER_ROLE_CHILD,
		/* clone(2) would copy the high descriptors and make leaf_fd close-on-exec. */
		.way = LOWSUPER_METHOD_CLONE3,
		.ignored = UINT64_MAX,
	};
	const int saved[] = { fcntl(1, F_DUPFD_CLOEXEC, 3), fcntl(2, F_DUPFD_CLOEXEC, 3) };
	int failed = 0;

	for (int i = 0; i < 2 && early->has_pipe; i++)
		failed |= dup2(daemon->output_fds[1], i + 1) < 0;
	if (!failed)
		failed = lowsuper_spawn(&request, plan, size, early->leaf);
	for (int i = 0; i < 2; i++) {
		dup2(saved[i], i + 1);
		close(saved[i]);
	}
	close(request.master_fd);
	daemon->pid = request.pid;
	daemon->pidfd = keep_for_master(request.pidfd);
	daemon->error_fd = keep_for_master(request.error_fd);
	return failed;
}

/* Errors are ignored because the master retries the start and reports them. */
static void start_daemon(struct early *early, const char *plan, int32_t size)
{
	struct lowsuper_early_daemon daemon = {
		.place = early->place++,
		.leaf_fd = keep_for_master(make_directory(early->dumb, early->leaf, 0755)),
		.output_fds = { -1, -1 },
	};
	struct pollfd outcome = { .fd = -1 };

	if (daemon.leaf_fd >= 0 &&
	    !(early->has_pipe && open_output((const void *)plan, daemon.output_fds)) &&
	    !spawn(early, &daemon, plan, size)) {
		if (write(early->result, &daemon, sizeof daemon) == (ssize_t)sizeof daemon) {
			/*
			 * Wait for the daemon's execve, so that loading Python does not delay it on
			 * a single CPU.
			 */
			outcome.fd = daemon.error_fd;
			poll(&outcome, 1, EXEC_WAIT_MS);
			return;
		}
		sys_pidfd_send_signal(daemon.pidfd, SIGKILL, 0);
		close(daemon.pidfd);
		close(daemon.error_fd);
	}
	close(daemon.leaf_fd);
	close(daemon.output_fds[0]);
	close(daemon.output_fds[1]);
	unlinkat(early->dumb, early->leaf, AT_REMOVEDIR);
}

/* Apply one record. Returns NULL, or the reason for ignoring the rest of the plan. */
static const char *apply_record(struct early *early, const struct lowsuper_early_record *record)
{
	const char *const text = (const void *)(record + 1), *const end = text + record->size;

	switch (record->kind) {
	case LOWSUPER_EARLY_VERSION:
		return strcmp(text, LOWSUPER_VERSION) ? "generated by a different release" : NULL;
	case LOWSUPER_EARLY_ENVIRONMENT:
		if (!has_environment(early->envp, text, end))
			return "the boot environment has changed";
		return NULL;
	case LOWSUPER_EARLY_FILE:
		return has_checksum(text, record->value) ? NULL : text;
	case LOWSUPER_EARLY_MOUNT:
		apply_mount(text, record->value);
		return NULL;
	case LOWSUPER_EARLY_HOSTNAME:
		syscall(SYS_sethostname, text, record->size - 1);
		return NULL;
	case LOWSUPER_EARLY_HELPER:
		early->helper = open(text, O_PATH | O_CLOEXEC);
		return early->helper < 0 ? text : NULL;
	case LOWSUPER_EARLY_TREE:
		return lock_tree(early, text);
	case LOWSUPER_EARLY_LEAF:
		early->leaf = text;
		early->has_pipe = (int)record->value;
		return NULL;
	case LOWSUPER_EARLY_DAEMON:
		start_daemon(early, text, (int32_t)record->size);
		return NULL;
	default:
		return "unknown record type";
	}
}

int start_early(int output, char **envp)
{
	struct early early = { .envp = envp, .result = -1 };
	const int fd = open(PLAN, O_RDONLY | O_CLOEXEC);
	const struct lowsuper_early_record *record;
	const char *reason = NULL, *pos, *end;
	struct stat status;

	if (fd < 0 || fstat(fd, &status) || status.st_size <= 0)
		return -1;
	pos = mmap(NULL, (size_t)status.st_size, PROT_READ, MAP_PRIVATE, fd, 0);
	close(fd);
	if (pos == MAP_FAILED)
		return -1;
	end = pos + status.st_size;
	while (!reason && pos < end) {
		record = (const void *)pos;
		pos += sizeof *record;
		if (pos <= end)
			pos += ((size_t)record->size + 7) / 8 * 8;
		reason = pos > end ? "file is truncated" : apply_record(&early, record);
	}
	if (reason)
		log_line(output, PLAN " ignored: ", reason, *reason == '/' ? " has changed" : NULL,
			 NULL);
	return early.result;
}
