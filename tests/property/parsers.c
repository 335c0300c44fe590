/*
 * Driver of the csrc/ parsers for test_parsers.py. `parsers KIND` reads length-prefixed inputs and
 * responds to each with one byte. A sanitizer error terminates the program.
 *
 * The compiler's -D replaces _exit with `leave` and mmap with `take_memory` in all files, so that
 * rejected input does not terminate the program and out-of-bounds reads are detected.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <setjmp.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "helper/helper.h"
#include "init/init.h"

static jmp_buf refused;
static void *memory;		/* of the plan, or of the words */
static int plan_fd = -1;
static volatile size_t seen;	/* keeps reads from being optimized away */

void _exit(int code)
{
	(void)code;
	longjmp(refused, 1);
}

void *mmap(void *at, size_t size, int protection, int flags, int fd, off_t offset)
{
	(void)at, (void)protection, (void)flags, (void)fd, (void)offset;
	return memory = calloc(1, size);
}

void task_fail(const struct task *task, enum lowsuper_step step, int err, int32_t arg)
{
	(void)task, (void)step, (void)err, (void)arg;
	longjmp(refused, 1);
}

void log_line(int fd, const char *word, ...)
{
	(void)fd;
	seen += strlen(word);
}

static void look_at(char **strings)
{
	for (; *strings; strings++)
		seen += strlen(*strings);
}

static void read_plan(const char *text, size_t size)
{
	struct task task;

	plan_fd = memfd_create("plan", MFD_CLOEXEC);
	if (write(plan_fd, text, size) != (ssize_t)size)
		abort();
	task_read(&task, plan_fd);
	look_at(task.programs);
	look_at(task.argv);
	look_at(task.envp);
	look_at(task.paths);
	look_at(task.mount_paths);
	for (uint32_t i = 0; i < task.plan->groups; i++)
		seen += task.groups[i];
	for (uint32_t i = 0; i < task.plan->settings; i++)
		seen += (size_t)task.settings[i].value;
}

/* The words end with a NUL byte each. */
static void read_words(char *text, size_t size)
{
	struct system_options machine = { .on_crash = 0 };
	struct container_options command = { .command = NULL };
	char **const words = calloc(size + 1, sizeof *words);
	size_t count = 0;

	memory = words;
	for (size_t at = 0; at < size; at += strlen(text + at) + 1)
		words[count++] = text + at;
	for (size_t i = 0; i < count; i++)
		seen += (size_t)parse_system_option(&machine, words[i]);
	parse_arguments(&machine, &command, words);
	if (command.command)
		look_at(command.command);
}

static int read_all(int fd, void *to, size_t size)
{
	for (size_t have = 0; have < size;) {
		const ssize_t got = read(fd, (char *)to + have, size - have);

		if (got <= 0)
			return 0;
		have += (size_t)got;
	}
	return 1;
}

int main(int argc, char **argv)
{
	const int answers = dup(STDOUT_FILENO), none = open("/dev/null", O_WRONLY);
	uint32_t size;

	dup2(none, STDOUT_FILENO); /* --help writes there */
	while (argc == 2 && read_all(STDIN_FILENO, &size, sizeof size)) {
		char *const text = malloc(size + 1); /* exact size, to detect any overrun */

		if (!read_all(STDIN_FILENO, text, size))
			return 1;
		text[size] = '\0';
		if (!setjmp(refused)) {
			if (!strcmp(argv[1], "plan"))
				read_plan(text, size);
			else
				read_words(text, size + 1);
		}
		close(plan_fd); /* in case the plan was rejected */
		free(text);
		free(memory);
		memory = NULL;
		if (write(answers, "", 1) != 1)
			return 1;
	}
	return 0;
}
