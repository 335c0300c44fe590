/*
 * Stage 1 of a spawn, where clone3(2) has always just returned 0: the process is its own child, and
 * becomes the program that is named. So the child's instructions can be tried where an emulator has
 * no clone3.
 */
#include <sys/syscall.h>
#undef SYS_clone3
#define SYS_clone3 SYS_sched_yield
#include "common/spawn.c"

int main(int argc, char **argv)
{
	const struct lowsuper_plan plan = { .magic = LOWSUPER_PLAN_MAGIC };
	struct lowsuper_spawn spawn = {
		.helper_fd = open(argv[argc - 1], O_PATH | O_CLOEXEC),
		.master_fd = -1,
		.leaf_fd = -1,
		.role = LOWSUPER_ROLE_PROBE,
		.way = LOWSUPER_METHOD_CLONE3,
	};

	lowsuper_spawn(&spawn, (const void *)&plan, sizeof plan, "web");
	return 1; /* no child gets here */
}
