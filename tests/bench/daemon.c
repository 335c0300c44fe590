/*
 * daemon PATH,NUMBER: send the start time to a socket, then wait. The argument is a single word so
 * that it fits in a shebang line. Readiness is reported on descriptor 3, if that is open.
 *
 * With the second argument "once", accept a connection on descriptor 3 if possible, and exit.
 *
 * Built without libc to minimize startup time. x86-64 only.
 */
#include <stdint.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <time.h>

static struct {
	struct timespec began;		/* CLOCK_MONOTONIC, at the first instructions */
	int64_t pid;
} report __attribute__((used));

__asm__(".globl _start\n"
	"_start:\n\t"
	"mov $228, %eax\n\t"		/* clock_gettime */
	"mov $1, %edi\n\t"
	"lea report(%rip), %rsi\n\t"
	"syscall\n\t"
	"mov %rsp, %rdi\n\t"
	"call start\n");

static long call(long number, long a, long b, long c, long d, long e, long f)
{
	register long r10 __asm__("r10") = d, r8 __asm__("r8") = e, r9 __asm__("r9") = f;
	long result;

	__asm__ volatile("syscall"
			 : "=a"(result)
			 : "a"(number), "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9)
			 : "rcx", "r11", "memory");
	return result;
}

__attribute__((used, noreturn)) void start(const long *stack)
{
	static struct sockaddr_un address = { .sun_family = AF_UNIX };
	const char *word = (const char *)stack[2];
	long fd;

	for (int i = 0; word[i] && word[i] != ','; i++)
		address.sun_path[i] = word[i];
	report.pid = call(SYS_getpid, 0, 0, 0, 0, 0, 0);
	fd = call(SYS_socket, AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0, 0, 0, 0);
	call(SYS_sendto, fd, (long)&report, sizeof report, 0, (long)&address, sizeof address);
	call(SYS_close, fd, 0, 0, 0, 0, 0);
	if (stack[0] > 2 && *(const char *)stack[3] == 'o') {
		call(SYS_accept, 3, 0, 0, 0, 0, 0);
		call(SYS_exit, 0, 0, 0, 0, 0, 0);
	}
	call(SYS_write, 3, (long)"\n", 1, 0, 0, 0);
	for (;;)
		call(SYS_pause, 0, 0, 0, 0, 0, 0);
}
