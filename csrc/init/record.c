/*
 * The boot record of a system with A/B root file systems. See UPDATES in lowsuper-init(8).
 *
 * It has three sectors, each padded with spaces. The first line selects the root:
 *   "a" or empty   Boot A.
 *   "a b new"      Change the record to "a b tried", and boot B.
 *   "a b tried"    B was not confirmed. Change the record to "a b failed", and boot A.
 *   "b"            The update was confirmed. Boot B. A second line "confirmed a" marks A as intact.
 *
 * An update replaces neither the initramfs nor the other root's update-root, so earlier releases
 * share the record. They read only the first line and rewrite the whole first sector. The mark
 * "confirmed" is the second line of that sector, so every installation clears it. The number of
 * failed boots is in the second sector, where it survives a trial boot and where counting cannot
 * undo a concurrent installation.
 *
 * A damaged lowsuper-init cannot count its own failure. The initramfs therefore appends STARTING to
 * the number, and counts the boot afterwards if the root's lowsuper-init has not removed that word.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "init/init.h"

#define SECTOR_BYTES 512		/* a write of one sector is atomic */
#define STATE_SECTOR 0
#define FAILURES_SECTOR 1		/* "b 2": the master of root B failed to start twice */
#define REASON_SECTOR 2			/* why the last trial boot failed; an installation clears it */
#define FAILURES_MAX 3
#define OPTION " --roots="
#define MARK "confirmed "
#define STARTING " starting"

static int write_sector(int fd, int index, const char *head, const char *tail)
{
	const char *const parts[] = { head, tail, "\n" };
	char sector[SECTOR_BYTES];
	size_t size = 0;

	memset(sector, ' ', sizeof sector);
	for (int i = 0; i < 3; i++)
		for (const char *pos = parts[i]; *pos; pos++)
			sector[size++] = *pos;
	if (pwrite(fd, sector, sizeof sector, index * SECTOR_BYTES) != sizeof sector)
		return -1;
	return (int)syscall(SYS_fsync, fd);
}

int read_record(int fd, struct record *record)
{
	char text[2 * SECTOR_BYTES] = "";
	const char *const failures = text + FAILURES_SECTOR * SECTOR_BYTES;
	const ssize_t size = fd < 0 ? -1 : pread(fd, text, sizeof text, 0);
	const char *mark = text;

	*record = (struct record){ .good = text[0] == 'b' };
	if (text[1] == ' ' && text[2] == 'b' - record->good && text[4] == 'n')
		record->update = UPDATE_NEW;
	else if (text[1] == ' ' && text[4] == 't')
		record->update = UPDATE_TRIED;
	else if (text[1] == ' ' && text[4] == 'f')
		record->update = UPDATE_FAILED;
	while (mark < failures - sizeof MARK && *mark++ != '\n')
		;
	record->has_spare = !strncmp(mark, MARK, sizeof MARK - 1) &&
		mark[sizeof MARK - 1] == 'b' - record->good;
	if (failures[0] == 'a' + record->good && failures[2] >= '0' && failures[2] <= '9') {
		record->failures = failures[2] - '0';
		record->is_starting = !strncmp(failures + 3, STARTING, sizeof STARTING - 1);
	}
	return size < 0 ? -1 : 0;
}

static int write_failures(int fd, const struct record *record)
{
	const char count[] = { (char)('a' + record->good), ' ', (char)('0' + record->failures), 0 };

	if (record->is_starting)
		return write_sector(fd, FAILURES_SECTOR, count, STARTING);
	return write_sector(fd, FAILURES_SECTOR, record->failures ? count : "", "");
}

void set_starting(const struct active_root *root, int is_starting)
{
	struct record record;

	if (read_record(root->record, &record) || record.good != root->which ||
	    record.is_starting == is_starting || (is_starting && !record.has_spare))
		return;
	record.is_starting = is_starting;
	write_failures(root->record, &record);
}

void restore_spare(int fd)
{
	struct record record;

	if (!read_record(fd, &record) && record.update == UPDATE_FAILED &&
	    record.failures >= FAILURES_MAX)
		write_sector(fd, STATE_SECTOR, record.good ? "b\n" : "a\n",
			     record.good ? MARK "a" : MARK "b");
}

int write_record(int fd, int good, const char *update)
{
	return write_sector(fd, STATE_SECTOR, good ? "b a " : "a b ", update);
}

void write_reason(int fd, const char *reason)
{
	char first;

	if (pread(fd, &first, 1, REASON_SECTOR * SECTOR_BYTES) == 1 && (first == ' ' || !first))
		write_sector(fd, REASON_SECTOR, reason, "");
}

/* Open RECORD of the kernel's --roots=RECORD,A,B. The initramfs passes only the selected root. */
static int open_from_command_line(void)
{
	char line[4096] = " ";
	const int is_mounted = !mount("proc", "/proc", "proc", 0, NULL);
	const int fd = open("/proc/cmdline", O_RDONLY | O_CLOEXEC);
	const ssize_t size = fd < 0 ? 0 : read(fd, line + 1, sizeof line - 2);
	const char *path = NULL;

	close(fd);
	if (is_mounted)
		umount2("/proc", MNT_DETACH);
	for (ssize_t i = 0; i < size && !path; i++)
		if (!strncmp(line + i, OPTION, sizeof OPTION - 1))
			path = line + i + sizeof OPTION - 1;
	for (ssize_t i = 0; i <= size; i++)
		if (line[i] == ',')
			line[i] = '\0';
	return path ? open(path, O_RDWR | O_CLOEXEC) : -1;
}

void open_active_root(struct active_root *root, int which)
{
	struct record record;

	*root = (struct active_root){ .which = which, .record = open_from_command_line() };
	if (read_record(root->record, &record))
		return;
	root->is_trial = record.update == UPDATE_TRIED && record.good != which &&
		record.failures < FAILURES_MAX;
	root->has_failed = record.failures && record.good == which;
	restore_spare(root->record); /* the initramfs of an earlier release has not done it */
}

void reset_failed_boots(const struct active_root *root)
{
	write_sector(root->record, FAILURES_SECTOR, "", "");
}

/* UPDATES in lowsuper-init(8) defines a failed boot. */
void count_failed_boot(const struct active_root *root, int output)
{
	struct record record;
	int failed;

	/* Without a root to switch to, a reboot loop would only wear out the disk. */
	if (read_record(root->record, &record) || record.good != root->which || !record.has_spare)
		return;
	if (record.failures < FAILURES_MAX)
		record.failures++;
	record.is_starting = 0;
	failed = write_failures(root->record, &record);
	if (!failed && record.failures >= FAILURES_MAX) {
		log_line(output, format_number(record.failures),
			 " boots in a row have failed; trying root ", record.good ? "a" : "b", NULL);
		failed = write_record(root->record, record.good, "new");
	}
	if (failed)
		log_line(output, "cannot write the boot record: ", strerror(errno), NULL);
}
