/*
 * Find and execute a command. Unlike musl's execvpe(3), this passes a script without a "#!" line to
 * the shell, takes PATH from the command's environment, and searches the sbin directories by
 * default.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "common/script.h"
#include "init/init.h"

#define DEFAULT_PATH "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

static void exec_file(char *file, char *const *argv, char **envp)
{
	size_t count = 1;
	char **script;

	execve(file, argv, envp);
	if (errno != ENOEXEC)
		return;
	if (!is_plain_script(file)) {
		errno = ENOEXEC;
		return;
	}
	while (argv[count])
		count++;
	script = mmap(NULL, (count + 2) * sizeof *script, PROT_READ | PROT_WRITE,
		      MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	if (script == MAP_FAILED)
		return;
	script[0] = "/bin/sh";
	script[1] = file;
	memcpy(script + 2, argv + 1, count * sizeof *script);
	execve(script[0], script, envp);
}

void exec_command(char *const *argv, char **envp)
{
	const size_t name_size = strlen(argv[0]) + 1;
	const char *path = DEFAULT_PATH;
	int err = ENOENT;

	if (!argv[0][0] || strchr(argv[0], '/')) {
		exec_file(argv[0], argv, envp);
		return;
	}
	for (char **entry = envp; *entry; entry++)
		if (!strncmp(*entry, "PATH=", strlen("PATH=")))
			path = *entry + strlen("PATH=");
	do {
		size_t length = (size_t)(strchrnul(path, ':') - path);
		const char *directory = path;
		char file[PATH_MAX];

		path += length;
		if (length + 1 + name_size > sizeof file)
			continue;
		memcpy(file, directory, length);
		if (length) /* an empty entry means the current directory */
			file[length++] = '/';
		memcpy(file + length, argv[0], name_size);
		exec_file(file, argv, envp);
		if (errno == ENOEXEC || errno == ETXTBSY || errno == E2BIG || errno == ENOMEM)
			return; /* the program exists, and another of its name is no substitute */
		if (errno != ENOENT && errno != ENOTDIR)
			err = errno;
	} while (*path++);
	errno = err;
}
