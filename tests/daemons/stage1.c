/*
 * Stage 1 of a spawn with a clone3(2) that always returns 0: the process acts as the child and
 * executes the named program. This allows testing the child's instructions in an emulator that has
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
