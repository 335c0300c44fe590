/*
 * The last step of `lowsuper enter`. A jail chooses the program, and can name /proc/self/exe as its
 * interpreter. That must be this read-only helper, never the host's Python; see CVE-2019-5736.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

#include "common/subtree.h"
#include "helper/helper.h"

#define NOT_EXECUTABLE 126	/* the exit statuses of env(1) */
#define NOT_FOUND 127

static void print_error(const char *prefix, const char *reason)
{
	const struct iovec parts[] = { { (void *)prefix, strlen(prefix) },
				       { (void *)reason, strlen(reason) },
				       { (void *)"\n", 1 } };

	if (writev(STDERR_FILENO, parts, 3) < 0)
		return; /* the exit status still reports the failure */
}

void enter_run(char **arguments)
{
	const char *const prefix = arguments[0];
	const int count = parse_decimal(arguments[1]);
	char **const programs = arguments + 2;
	char **const argv = programs + count;
	const char *reason = strerror(ENOENT);
	int status = NOT_FOUND;

	for (int i = 0; i < count; i++) {
		execv(programs[i], argv);
		if (errno != ENOENT && errno != ENOTDIR) {
			status = NOT_EXECUTABLE;
			reason = strerror(errno);
		} else if (status == NOT_FOUND && !access(programs[i], F_OK)) {
			reason = "its #! interpreter or dynamic loader is missing";
		}
	}
	print_error(prefix, reason);
	_exit(status);
}
