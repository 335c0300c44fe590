/* Fork, report readiness with the first argument as MAINPID=, and wait for a signal. */
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

int main(int argc, char **argv)
{
	const char *name = getenv("NOTIFY_SOCKET");
	struct sockaddr_un address = { .sun_family = AF_UNIX };
	char message[64];

	if (argc < 2 || !name || name[0] != '@')
		return 1;
	strncpy(address.sun_path + 1, name + 1, sizeof address.sun_path - 2);
	snprintf(message, sizeof message, "MAINPID=%s\nREADY=1", argv[1]);
	if (fork())
		sendto(socket(AF_UNIX, SOCK_DGRAM, 0), message, strlen(message), 0,
		       (struct sockaddr *)&address,
		       offsetof(struct sockaddr_un, sun_path) + strlen(name));
	return pause();
}
