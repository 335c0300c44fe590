/*
 * A/B root selection: boot the known-good root file system, or try an updated one once. See UPDATES
 * in lowsuper-init(8).
 *
 * This code runs in an initramfs that contains only this program and the disk driver modules.
 * Updates do not modify the initramfs, so a broken update cannot prevent the fallback.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/syscalls.h"
#include "init/init.h"

#define DEVICE_TIMEOUT_MS 20000		/* maximum wait for block devices to appear */
#define RECORD_TIMEOUT_MS 2000		/* maximum wait for the record once both roots exist */
#define RETRY_MS 50
#define PROBE_TIMEOUT_S 60
#define RESOLVE_IN_ROOT 0x10		/* see openat2(2) */
#define ROOT "/root"
#define PROGRAM "/sbin/lowsuper-init"
#define MODULES "/modules"		/* module paths, one per line, in load order */
#define BY_SERIAL "/dev/disk/by-id/virtio-"
#define SERIAL_BYTES 20			/* VIRTIO_BLK_ID_BYTES */

struct roots {
	const char *record;		/* device that holds the boot record */
	const char *devices[2];		/* devices of roots A and B */
	int output;
	int64_t until_ms;
};

enum probe_result {
	PROBE_DAMAGED,
	PROBE_UNKNOWN,			/* such as an earlier release */
	PROBE_SUPPORTED			/* the program will call set_starting() */
};

static void make_directory(const char *path)
{
	syscall(SYS_mkdirat, AT_FDCWD, path, 0755);
}

/* Errors are ignored because modules for absent hardware are expected to fail. */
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
		/* A file left in the initramfs would occupy memory until shutdown. */
		unlinkat(AT_FDCWD, path, 0);
		path = list + i + 1;
	}
}

/* Split "RECORD,A,B" in place. Returns -1 unless there are exactly three parts. */
static int parse_roots(struct roots *roots, char *text)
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

/*
 * Link `path` to the virtio disk with this serial number, as udev would. Reading the number sends a
 * request to the disk, so the search ends with vda, which is usually the data disk.
 */
static void link_by_serial(const char *path, const char *serial)
{
	char attribute[] = "/sys/block/vd?/serial", device[] = "/dev/vd?";

	for (char letter = 'z'; letter >= 'a'; letter--) {
		char found[SERIAL_BYTES + 1] = "";

		attribute[sizeof "/sys/block/vd" - 1] = device[sizeof "/dev/vd" - 1] = letter;
		const int fd = open(attribute, O_RDONLY | O_CLOEXEC);
		const ssize_t size = fd < 0 ? 0 : read(fd, found, SERIAL_BYTES);

		close(fd);
		if (size > 0 && !strcmp(found, serial)) {
			make_directory("/dev/disk");
			make_directory("/dev/disk/by-id");
			syscall(SYS_symlinkat, device, AT_FDCWD, path);
			return;
		}
	}
}

/* Create the missing links for all three disks, since update-root also needs the inactive root. */
static void link_disks(const struct roots *roots)
{
	const char *const paths[] = { roots->record, roots->devices[0], roots->devices[1] };

	for (int i = 0; i < 3; i++) {
		if (strncmp(paths[i], BY_SERIAL, sizeof BY_SERIAL - 1) || !access(paths[i], F_OK))
			continue;
		make_directory("/sys");
		mount("sysfs", "/sys", "sysfs", 0, NULL);
		link_by_serial(paths[i], paths[i] + sizeof BY_SERIAL - 1);
		umount2("/sys", MNT_DETACH);
	}
}

static int open_disk(const struct roots *roots, const char *path, int flags)
{
	link_disks(roots);
	return open(path, flags | O_CLOEXEC);
}

static int open_record(const struct roots *roots)
{
	int64_t until_ms = roots->until_ms;
	int fd;

	while ((fd = open_disk(roots, roots->record, O_RDWR)) < 0 && now_ms() < until_ms) {
		if (until_ms > now_ms() + RECORD_TIMEOUT_MS && !access(roots->devices[0], F_OK) &&
		    !access(roots->devices[1], F_OK))
			until_ms = now_ms() + RECORD_TIMEOUT_MS;
		poll(NULL, 0, RETRY_MS);
	}
	return fd;
}

/* Check that the mounted root contains PROGRAM, resolving symlinks inside that root. */
static int has_program(void)
{
	const struct sys_open_how how = { .flags = O_PATH | O_CLOEXEC, .resolve = RESOLVE_IN_ROOT };
	const int root = open(ROOT, O_PATH | O_CLOEXEC);
	const int program = sys_openat2(root, PROGRAM + 1, &how);

	close(root);
	close(program);
	return program >= 0;
}

/* Run PROGRAM in a child process, since a crash of PID 1 is a kernel panic. */
static enum probe_result probe_program(void)
{
	static char *const argv[] = { PROGRAM, PROBE_OPTION, NULL };
	const pid_t pid = fork();
	int status;

	if (pid == 0) {
		close(STDERR_FILENO);
		alarm(PROBE_TIMEOUT_S);
		if (!syscall(SYS_chroot, ROOT) && !chdir("/"))
			execve(PROGRAM, argv, argv + 2);
		_exit(127);
	}
	if (pid < 0 || waitpid(pid, &status, 0) != pid)
		return PROBE_UNKNOWN;
	if (WIFSIGNALED(status))
		return PROBE_DAMAGED;
	return status ? PROBE_UNKNOWN : PROBE_SUPPORTED;
}

/*
 * Wait for a root device and mount it read-only, so that a trial boot does not modify it. Returns
 * -1 if it cannot be mounted or does not contain a working PROGRAM.
 */
static int mount_root(const struct roots *roots, int which, int record)
{
	static const char *const types[] = { "ext4", "squashfs", "erofs", "f2fs", "btrfs", "xfs" };
	const char *const device = roots->devices[which];
	int fd;

	while ((fd = open_disk(roots, device, O_RDONLY)) < 0 && now_ms() < roots->until_ms)
		poll(NULL, 0, RETRY_MS);
	close(fd);
	for (int i = 0; i < (int)(sizeof types / sizeof *types); i++) {
		if (mount(device, ROOT, types[i], MS_RDONLY, NULL))
			continue;
		const enum probe_result result = has_program() ? probe_program() : PROBE_DAMAGED;

		if (result == PROBE_SUPPORTED)
			set_starting(&(struct active_root){ .which = which, .record = record }, 1);
		if (result != PROBE_DAMAGED)
			return 0;
		umount2(ROOT, MNT_DETACH);
		log_line(roots->output, device, " does not contain a working " PROGRAM, NULL);
		return -1;
	}
	log_line(roots->output, device, ": cannot mount the root file system", NULL);
	return -1;
}

/* Select and mount a root file system. Returns 0 for A, 1 for B, or -1. */
static int select_root(const struct roots *roots, int fd)
{
	struct record record;
	int good, other;

	if (read_record(fd, &record))
		log_line(roots->output, roots->record, ": ", strerror(errno), NULL);
	good = record.good;
	other = !good;
	if (record.is_starting) {
		const struct active_root previous = { .which = good, .record = fd };

		count_failed_boot(&previous, roots->output);
		read_record(fd, &record);
	}
	if (record.update == UPDATE_NEW) {
		/* Record the attempt first, or a broken root would be retried on every boot. */
		if (write_record(fd, good, "tried")) {
			log_line(roots->output,
				 "skipping the new root: cannot write the boot record: ",
				 strerror(errno), NULL);
		} else if (!mount_root(roots, other, fd)) {
			return other;
		} else {
			write_reason(fd, "it cannot be mounted or has no working " PROGRAM);
			record.update = UPDATE_TRIED;
		}
	}
	if (record.update == UPDATE_TRIED) {
		log_line(roots->output, roots->devices[other], " failed to boot; falling back to ",
			 roots->devices[good], NULL);
		write_record(fd, good, "failed");
	}
	restore_spare(fd);
	if (!mount_root(roots, good, fd))
		return good;
	/* The confirmed root cannot be mounted or run, so the other one serves for this boot. */
	return mount_root(roots, other, fd) ? -1 : other;
}

void enter_root(char *arg, char **argv, char **envp)
{
	struct roots roots = { .until_ms = now_ms() + DEVICE_TIMEOUT_MS };
	int record, which;

	make_directory("/dev");
	make_directory(ROOT);
	mount("devtmpfs", "/dev", "devtmpfs", MS_NOSUID, NULL);
	roots.output = open("/dev/console", O_WRONLY | O_NOCTTY | O_CLOEXEC);
	load_modules();
	if (parse_roots(&roots, arg + sizeof "--roots=" - 1)) {
		log_line(roots.output, "invalid --roots; expected RECORD,A,B", NULL);
		return;
	}
	record = open_record(&roots);
	which = select_root(&roots, record);
	close(record);
	if (which < 0)
		return;
	/* Show the selected root in /proc/1/cmdline. */
	memcpy(arg, which ? "--root=b" : "--root=a", sizeof "--root=a");
	unlinkat(AT_FDCWD, "/init", 0);
	if (mount("/dev", ROOT "/dev", NULL, MS_MOVE, NULL))
		umount2("/dev", MNT_DETACH);
	if (!chdir(ROOT) && !mount(".", "/", NULL, MS_MOVE, NULL) && !syscall(SYS_chroot, ".") &&
	    !chdir("/"))
		execve(PROGRAM, argv, envp);
	log_line(roots.output, PROGRAM ": ", strerror(errno), NULL);
}
