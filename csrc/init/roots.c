/*
 * Which of two root file systems a machine gets: the one that has proved itself, or the new one, once.
 * See UPDATES in lowsuper-init(8).
 *
 * This is decided where the kernel begins, in an initramfs that has nothing but this program and the
 * modules of the disk: it is no part of what is updated, and so there is always somebody to count.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "init/init.h"

#define PATIENCE_MS 20000		/* for disks to be found */
#define RETRY_MS 50
#define RECORD_BYTES 512		/* a sector: it is written as a whole, or not */
#define RESOLVE_IN_ROOT 0x10		/* of openat2(2) */
#define ROOT "/root"
#define PROGRAM "/sbin/lowsuper-init"
#define MODULES "/modules"		/* their paths, one a line, in the order of loading */

struct roots {
	const char *record;		/* the device that says which */
	const char *devices[2];		/* of a and b */
	int output;
	int64_t until_ms;
};

static void make_directory(const char *path)
{
	syscall(SYS_mkdirat, AT_FDCWD, path, 0755);
}

/* Those that are not for this machine fail, and need not be told. */
static void load_modules(void)
{
	static char list[8192];
	const int fd = open(MODULES, O_RDONLY | O_CLOEXEC);
	const ssize_t size = fd < 0 ? 0 : read(fd, list, sizeof list - 1);
	char *path = list;

	close(fd);
	for (ssize_t i = 0; i < size; i++) {
		if (list[i] != '\n')
			continue;
		list[i] = '\0';
		const int module = open(path, O_RDONLY | O_CLOEXEC);

		syscall(SYS_finit_module, module, "", 0);
		close(module);
		/* They would take memory for as long as the machine runs. */
		unlinkat(AT_FDCWD, path, 0);
		path = list + i + 1;
	}
}

/* Cut "RECORD,A,B" into its parts; returns -1 if it is something else. */
static int split(struct roots *roots, char *text)
{
	const char **const parts[] = { &roots->record, &roots->devices[0], &roots->devices[1] };
	int count = 0;

	*parts[count++] = text;
	for (; *text; text++)
		if (*text == ',') {
			if (count == 3)
				return -1;
			*text = '\0';
			*parts[count++] = text + 1;
		}
	return count == 3 ? 0 : -1;
}

static int open_record(const struct roots *roots)
{
	int fd;

	while ((fd = open(roots->record, O_RDWR | O_CLOEXEC)) < 0 && now_ms() < roots->until_ms)
		poll(NULL, 0, RETRY_MS);
	return fd;
}

/* Returns -1 unless it is on the disk now. */
static int write_record(int fd, int good, const char *trial)
{
	static char record[RECORD_BYTES];
	size_t size = 0;

	memset(record, ' ', sizeof record);
	record[size++] = (char)('a' + good);
	record[size++] = ' ';
	record[size++] = (char)('b' - good);
	record[size++] = ' ';
	while (*trial)
		record[size++] = *trial++;
	record[size] = '\n';
	if (pwrite(fd, record, sizeof record, 0) != sizeof record)
		return -1;
	return (int)syscall(SYS_fsync, fd);
}

/* A link in there is looked up as it will be when that is the root. */
static int has_program(void)
{
	const struct sys_open_how how = { .flags = O_PATH | O_CLOEXEC, .resolve = RESOLVE_IN_ROOT };
	const int root = open(ROOT, O_PATH | O_CLOEXEC);
	const int program = sys_openat2(root, PROGRAM + 1, &how);

	close(root);
	close(program);
	return program >= 0;
}

/*
 * Read-only, so that a try leaves no trace. A disk may be found later than another. Returns -1 if there
 * is no machine in it.
 */
static int mount_root(const struct roots *roots, int which)
{
	static const char *const types[] = { "ext4", "squashfs", "erofs", "f2fs", "btrfs", "xfs" };
	const char *const device = roots->devices[which];
	int fd;

	while ((fd = open(device, O_RDONLY | O_CLOEXEC)) < 0 && now_ms() < roots->until_ms)
		poll(NULL, 0, RETRY_MS);
	close(fd);
	for (int i = 0; i < (int)(sizeof types / sizeof *types); i++) {
		if (mount(device, ROOT, types[i], MS_RDONLY, NULL))
			continue;
		if (has_program())
			return 0;
		umount2(ROOT, MNT_DETACH);
		say(roots->output, device, " has no " PROGRAM, NULL);
		return -1;
	}
	say(roots->output, device, " is no root file system", NULL);
	return -1;
}

/* Returns the root that is mounted, or -1. */
static int choose(const struct roots *roots)
{
	const int fd = open_record(roots);
	char record[6] = "a";
	int good, other;

	if (fd < 0 || pread(fd, record, sizeof record, 0) < 0)
		say(roots->output, roots->record, ": ", strerror(errno), NULL);
	good = record[0] == 'b';
	other = !good;
	if (record[1] == ' ' && record[2] == 'a' + other && record[4] == 'n') {
		/* Who cannot count must not try. */
		if (write_record(fd, good, "tried"))
			say(roots->output, "no try of the new root: ", strerror(errno), NULL);
		else if (!mount_root(roots, other))
			return other;
		else
			record[4] = 't';
	}
	if (record[1] == ' ' && record[4] == 't') {
		say(roots->output, roots->devices[other], " has failed: back to ", roots->devices[good],
		    NULL);
		write_record(fd, good, "failed");
	}
	close(fd);
	if (!mount_root(roots, good))
		return good;
	return mount_root(roots, other) ? -1 : other;
}

void enter_root(char *word, char **argv, char **envp)
{
	struct roots roots = { .until_ms = now_ms() + PATIENCE_MS };
	int which;

	make_directory("/dev");
	make_directory(ROOT);
	mount("devtmpfs", "/dev", "devtmpfs", MS_NOSUID, NULL);
	roots.output = open("/dev/console", O_WRONLY | O_NOCTTY | O_CLOEXEC);
	load_modules();
	if (split(&roots, word + sizeof "--roots=" - 1)) {
		say(roots.output, "--roots is not RECORD,A,B", NULL);
		return;
	}
	which = choose(&roots);
	if (which < 0)
		return;
	/* What it is now, for whoever looks at the arguments of process 1. */
	memcpy(word, which ? "--root=b" : "--root=a", sizeof "--root=a");
	unlinkat(AT_FDCWD, "/init", 0);
	if (mount("/dev", ROOT "/dev", NULL, MS_MOVE, NULL))
		umount2("/dev", MNT_DETACH);
	if (!chdir(ROOT) && !mount(".", "/", NULL, MS_MOVE, NULL) && !syscall(SYS_chroot, ".") &&
	    !chdir("/"))
		execve(PROGRAM, argv, envp);
	say(roots.output, PROGRAM ": ", strerror(errno), NULL);
}
