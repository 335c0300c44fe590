/*
 * lowsuper-helper: a static multi-call program whose role is selected by argv[0]. The master
 * executes it through a descriptor opened at startup, so it works in any root directory.
 */
#define _GNU_SOURCE
#include <signal.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "common/subtree.h"
#include "helper/helper.h"

static const struct {
	const char *name;
	void (*run)(struct task *task);
} roles[] = {
	{ "lowsuper-child", child_run },
	{ "lowsuper-nsinit", nsinit_run },
	{ "lowsuper-shim", shim_run },
	{ "lowsuper-guard", guard_run },
	{ "lowsuper-logger", logger_run },
	{ "lowsuper-tee", tee_run },
	{ "lowsuper-spare", spare_run },
	{ "lowsuper-relay", relay_run },
	{ "lowsuper-http", http_run },
	{ "lowsuper-forwarder", forwarder_run },
};

int main(int argc, char **argv)
{
	struct task task;

	/* A probe only tests whether the clone and the exec succeed. */
	if (argc > 0 && !strcmp(argv[0], "lowsuper-probe"))
		return 0;
	if (argc > 0 && !strcmp(argv[0], REAPER_NAME))
		reaper_run();
	if (argc > 3 && !strcmp(argv[0], "lowsuper-enter"))
		enter_run(argv + 1);
	for (size_t i = 0; argc > 1 && i < sizeof roles / sizeof *roles; i++) {
		if (strcmp(argv[0], roles[i].name))
			continue;
		/*
		 * A stopped helper must still notice that the master has exited. A daemon must not
		 * inherit this setting: fork() clears it, and a spare replaces it before execve().
		 */
		if (roles[i].run != child_run)
			prctl(PR_SET_PDEATHSIG, SIGCONT, 0, 0, 0);
		task_read(&task, parse_decimal(argv[1]));
		child_enter(&task);
		roles[i].run(&task);
	}
	return 2; /* not started by lowsuper */
}
