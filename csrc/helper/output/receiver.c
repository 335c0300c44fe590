/* Connect and reconnect to the receiver of log records. No call here blocks. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/in.h>
#include <signal.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common/pathpolicy.h"
#include "helper/helper.h"
#include "helper/output/receiver.h"
#include "helper/output/text.h"

#define LOOKUP_INTERVAL_NS 5000000000

static void disconnect(struct receiver *receiver)
{
	if (receiver->fd >= 0)
		close(receiver->fd);
	receiver->fd = -1;
}

static int connect_to(struct receiver *receiver, const struct sockaddr *address, size_t size, int type)
{
	int err;

	receiver->is_stream = type == SOCK_STREAM;
	receiver->fd = socket(address->sa_family, type | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
	if (receiver->fd >= 0 && !connect(receiver->fd, address, (socklen_t)size))
		return 0;
	err = errno;
	disconnect(receiver);
	return err == EAGAIN ? ECONNREFUSED : err; /* a full backlog cannot be polled */
}

/* The path policy applies to each connection, because the path may have changed. */
static int connect_path(struct receiver *receiver)
{
	struct sockaddr_un address = { .sun_family = AF_UNIX };
	struct lowsuper_path found = { .root_fd = -1, .exposed = receiver->exposed };
	int err = -lowsuper_path_resolve(receiver->address, LOWSUPER_PATH_WRITE, &found);

	receiver->refusal = found.refusal;
	if (err)
		return err;
	close(found.dir_fd);
	if (found.fd < 0)
		return ENOENT;
	if (found.is_fixed && !found.exposed && strlen(receiver->address) < sizeof address.sun_path)
		strcpy(address.sun_path, receiver->address); /* works without /proc */
	else
		join_text(address.sun_path, "/proc/self/fd/", "", found.fd);
	err = connect_to(receiver, (struct sockaddr *)&address, sizeof address, SOCK_DGRAM);
	if (err == EPROTOTYPE)
		err = connect_to(receiver, (struct sockaddr *)&address, sizeof address, SOCK_STREAM);
	close(found.fd);
	return err;
}

/* Write the host's address to `fd`. Syslog daemons often listen only on IPv4, so prefer that. */
static _Noreturn void look_up(const struct receiver *receiver, int fd)
{
	const struct addrinfo hints = { .ai_socktype = SOCK_DGRAM, .ai_flags = AI_NUMERICSERV };
	struct addrinfo *first, *each;

	prctl(PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0);
	close_fds_except(&fd, 1);
	if (getaddrinfo(receiver->address, receiver->port, &hints, &first))
		_exit(1);
	for (each = first; each && each->ai_family != AF_INET; each = each->ai_next)
		;
	each = each ? each : first;
	_exit(write(fd, each->ai_addr, each->ai_addrlen) < 0);
}

/* A name server can take many seconds to respond, so a child process waits for it. */
static int start_lookup(struct receiver *receiver)
{
	int fds[2];

	if (boot_ns() < receiver->lookup_at)
		return EHOSTUNREACH;
	if (pipe2(fds, O_NONBLOCK | O_CLOEXEC))
		return errno;
	receiver->lookup_pid = fork(); /* a failure shows as end of file */
	if (!receiver->lookup_pid)
		look_up(receiver, fds[1]);
	close(fds[1]);
	receiver->lookup_fd = fds[0];
	return EAGAIN;
}

static int connect_host(struct receiver *receiver)
{
	struct sockaddr_storage address;
	ssize_t size;

	if (receiver->lookup_fd < 0)
		return start_lookup(receiver);
	size = read(receiver->lookup_fd, &address, sizeof address);
	if (size < 0)
		return EAGAIN;
	close(receiver->lookup_fd);
	if (receiver->lookup_pid > 0)
		waitpid(receiver->lookup_pid, NULL, 0);
	receiver->lookup_fd = -1;
	receiver->lookup_at = boot_ns() + LOOKUP_INTERVAL_NS;
	return size ? connect_to(receiver, (struct sockaddr *)&address, (size_t)size, SOCK_DGRAM)
		    : EHOSTUNREACH;
}

static int try_send(struct receiver *receiver, const char *record, size_t size, int has_newline)
{
	int err = receiver->fd >= 0 ? 0 : *receiver->port ? connect_host(receiver)
							  : connect_path(receiver);
	socklen_t length = sizeof err;
	ssize_t sent;

	if (err)
		return err;
	size += has_newline || receiver->is_stream;
	sent = send(receiver->fd, record, size, MSG_NOSIGNAL);
	if (sent != (ssize_t)size)
		return sent < 0 ? errno : EPIPE; /* the next record must not continue this one */
	/* Over UDP, a missing receiver shows only as an ICMP error after the send. */
	if (*receiver->port)
		getsockopt(receiver->fd, SOL_SOCKET, SO_ERROR, &err, &length);
	return err;
}

int receiver_send(struct receiver *receiver, const char *record, size_t size, int has_newline)
{
	const int was_connected = receiver->fd >= 0;
	const int err = try_send(receiver, record, size, has_newline);

	if (!err || err == EAGAIN)
		return err;
	/* A UDP socket still works after an error, but the host's address may have changed. */
	if (*receiver->port && boot_ns() < receiver->lookup_at)
		return err;
	disconnect(receiver);
	return was_connected ? receiver_send(receiver, record, size, has_newline) : err;
}

struct pollfd receiver_event(const struct receiver *receiver)
{
	return receiver->fd >= 0 ? (struct pollfd){ receiver->fd, POLLOUT, 0 }
				 : (struct pollfd){ receiver->lookup_fd, POLLIN, 0 };
}
