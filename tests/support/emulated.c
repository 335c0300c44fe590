/*
 * A program for aarch64 in the place of a native one: this, for the machine that runs the tests, is
 * replaced by QEMU's user mode with that program. QEMU knows no PR_SET_CHILD_SUBREAPER, so it is
 * set here, where execve(2) keeps it, and the program is linked with the prctl() below.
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
