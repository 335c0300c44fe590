/*
 * A daemon that detects duplicate instances of itself: lives JOURNAL [OPTION...]
 *
 * The daemon and its children hold a lock on JOURNAL.lock. The journal line `PID up` means that the
 * lock was acquired; `PID clash` means that another instance still held it.
 *
 * background    fork into the background first
 * pidfile=PATH  write this pidfile after acquiring the lock
 * kids=N        start N idle children
 * fd=N          write a newline to this descriptor when ready
 * lines=N       write N lines per second to standard output: NAME PID NUMBER
 * ends=MS       exit with status 1 after this time
 * deaf          ignore SIGTERM
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

static const char *value_of(char **words, const char *key)
{
	const size_t size = strlen(key);

	for (; *words; words++)
		if (!strncmp(*words, key, size) && (!(*words)[size] || (*words)[size] == '='))
			return *words + size + ((*words)[size] == '=');
	return NULL;
}

static int number_of(char **words, const char *key)
{
	const char *value = value_of(words, key);

	return value ? atoi(value) : 0;
}

static int64_t now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return now.tv_sec * (int64_t)1000 + now.tv_nsec / 1000000;
}

static void write_file(const char *path, int flags, const char *word)
{
	const int fd = open(path, O_WRONLY | O_CREAT | flags, 0644);

	if (fd < 0 || dprintf(fd, "%d%s\n", getpid(), word) < 0) {
		perror(path);
		exit(3);
	}
	close(fd);
}

int main(int argc, char **argv)
{
	char path[4096], **const words = argv + 2;
	const int64_t begun = now_ms();
	const int lines = number_of(words, "lines"), ends = number_of(words, "ends");
	const char *name = argc > 1 ? strrchr(argv[1], '/') : NULL;
	int fd;

	if (!name)
		return 2;
	if (value_of(words, "background")) {
		if (fork())
			_exit(0);
		setsid();
		if (fork())
			_exit(0);
	}
	if (value_of(words, "deaf"))
		signal(SIGTERM, SIG_IGN);
	signal(SIGCHLD, SIG_IGN);
	snprintf(path, sizeof path, "%s.lock", argv[1]);
	fd = open(path, O_RDWR | O_CREAT, 0600);
	if (fd < 0 || flock(fd, LOCK_EX | LOCK_NB)) {
		write_file(argv[1], O_APPEND, " clash");
		return 9;
	}
	write_file(argv[1], O_APPEND, " up");
	for (int i = number_of(words, "kids"); i > 0; i--)
		if (!fork()) {
			prctl(PR_SET_NAME, "lives-kid");
			for (;;)
				pause();
		}
	if (value_of(words, "pidfile"))
		write_file(value_of(words, "pidfile"), O_TRUNC, "");
	if (value_of(words, "fd") && write(number_of(words, "fd"), "\n", 1) < 0)
		perror("ready");
	for (long number = 0;; number++) {
		const int pause_ms = lines ? 1000 / lines : ends ? ends : 1000000;
		struct timespec rest = { pause_ms / 1000, pause_ms % 1000 * 1000000L };

		if (lines && dprintf(1, "%s %d %ld\n", name + 1, getpid(), number) < 0)
			return 8;
		nanosleep(&rest, NULL);
		if (ends && now_ms() - begun >= ends)
			return 1;
	}
}
