/*
 * A native wrapper that executes an aarch64 program under QEMU user mode.
 * QEMU does not support PR_SET_CHILD_SUBREAPER, so the wrapper sets the attribute, which survives
 * execve(2), and the aarch64 program is linked with the prctl() below.
 */
#include <sys/prctl.h>
#include <unistd.h>

#ifdef __aarch64__
int __real_prctl(int option, unsigned long a, unsigned long b, unsigned long c, unsigned long d);
int __wrap_prctl(int option, unsigned long a, unsigned long b, unsigned long c, unsigned long d);

int __wrap_prctl(int option, unsigned long a, unsigned long b, unsigned long c, unsigned long d)
{
	return option == PR_SET_CHILD_SUBREAPER ? 0 : __real_prctl(option, a, b, c, d);
}
#else
int main(int argc, char **argv, char **envp)
{
	char *arguments[32] = { "qemu-aarch64", "-0", argv[0], PROGRAM };

	for (int i = 1; i < argc && i < 28; i++)
		arguments[3 + i] = argv[i];
	prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0);
	execve(QEMU, arguments, envp);
	return 126;
}
#endif
