/*
 * Copy data, half-closes and resets between two TCP sockets.
 *
 * Data leaves the receive queue of one socket only after the other has taken it. A connection
 * therefore needs no buffer, and a slow reader holds back only its own peer.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "helper/forwarder/connection.h"
#include "helper/forwarder/pool.h"
#include "helper/helper.h"

#define BLOCK (256 * 1024)
#define RESET_TIMEOUT_MS 30000	/* for a peer that does not read the data before a reset */
#define PROBE_S 20		/* between probes of a server that has ended its output */

struct side {
	struct handler handler;
	struct connection *connection;
	struct side *other;
	int fd;
	uint32_t events;	/* as registered; 0: not yet */
	int error;		/* why this socket takes no more data, or 0 */
	int is_full;		/* waiting for EPOLLOUT */
	int is_drained;		/* all of its input has been read */
	int awaits_reset;	/* which follows as soon as its output has been sent */
	int awaits_ack;		/* of its output, which is a complete reply */
	int has_missed_data;	/* which was meant for it, and was discarded */
};

struct connection {
	struct side client;
	struct side server;
	int epoll_fd;
	int is_closed;
	struct connection *next_closed;
	struct connection *next_open;
	struct connection **link;	/* the pointer to this one among the open connections */
};

static struct pool pool = { .size = sizeof(struct connection) };
static struct connection *opened;
static struct connection *closed;
static char block[BLOCK] LARGE_VARIABLE;

static void set_tcp_option(int fd, int option, int value)
{
	setsockopt(fd, IPPROTO_TCP, option, &value, sizeof value);
}

static void set_reset_on_close(int fd, int resets)
{
	const struct linger linger = { .l_onoff = resets };

	setsockopt(fd, SOL_SOCKET, SO_LINGER, &linger, sizeof linger);
}

void connection_prepare(int fd)
{
	/* The sender has already decided when to send. */
	set_tcp_option(fd, TCP_NODELAY, 1);
	/* If this process is killed, a truncated stream must not appear to be complete. */
	set_reset_on_close(fd, 1);
}

static void close_connection(struct connection *connection)
{
	close(connection->client.fd);
	close(connection->server.fd);
	*connection->link = connection->next_open;
	if (connection->next_open)
		connection->next_open->link = connection->link;
	connection->is_closed = 1;
	connection->next_closed = closed;
	closed = connection;
}

void connection_collect(void)
{
	while (closed) {
		struct connection *next = closed->next_closed;

		pool_return(&pool, closed);
		closed = next;
	}
}

int connection_lift_limits(void)
{
	for (struct connection *each = opened; each; each = each->next_open)
		if (!each->client.awaits_reset)
			set_tcp_option(each->client.fd, TCP_NOTSENT_LOWAT, INT_MAX);
	return opened != NULL;
}

/* Whether a server has closed its socket after a complete reply, and no more was expected of it. */
static int has_finished(const struct side *side)
{
	const int is_server = side == &side->connection->server;

	return is_server && side->is_drained && side->error == EPIPE && !side->has_missed_data;
}

/* A failed socket is still read to its end, which may hold an early reply to an upload. */
static void fail(struct side *side, int error)
{
	if (side->error || !error)
		return;
	side->error = error;
	side->is_full = 0;
	if (!has_finished(side))
		set_tcp_option(side->other->fd, TCP_USER_TIMEOUT, RESET_TIMEOUT_MS);
}

static int take_error(int fd)
{
	int error = 0;
	socklen_t size = sizeof error;

	getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &size);
	return error;
}

/*
 * The end of a server's output does not show whether it still reads. A half-closed socket answers
 * these probes, whereas a closed one resets them after tcp_fin_timeout. Both descriptors are thus
 * released after about 80 seconds, or later when the client has received the whole reply.
 */
static void start_probes(int fd)
{
	const int on = 1;

	set_tcp_option(fd, TCP_KEEPIDLE, PROBE_S);
	set_tcp_option(fd, TCP_KEEPINTVL, PROBE_S);
	setsockopt(fd, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof on);
}

static void end_input(struct side *from)
{
	/* EPIPE means that the reset came after an orderly end; see tcp_reset() in Linux. */
	const int is_complete = !from->error || from->error == EPIPE;

	from->is_drained = 1;
	if (!is_complete)
		return;
	set_reset_on_close(from->other->fd, 0);
	shutdown(from->other->fd, SHUT_WR);
	if (from == &from->connection->server && !from->other->is_drained)
		start_probes(from->fd);
}

static size_t discard(struct side *to, size_t size)
{
	if (has_finished(to))
		set_tcp_option(to->other->fd, TCP_USER_TIMEOUT, RESET_TIMEOUT_MS);
	to->has_missed_data = 1;
	return size;
}

/*
 * Send the start of the block, and return how many bytes are done with. Data for a failed socket
 * is discarded, because its sender may read the reply only after it has sent everything.
 */
static size_t deliver(struct side *to, size_t size)
{
	ssize_t sent;

	if (to->error)
		return discard(to, size);
	sent = send(to->fd, block, size, MSG_NOSIGNAL);
	if (sent < 0 && errno != EAGAIN) {
		fail(to, errno);
		return discard(to, size);
	}
	to->is_full = sent < (ssize_t)size;
	return sent < 0 ? 0 : (size_t)sent;
}

/* Move only one block, so that a bulk transfer does not delay the other connections. */
static void copy_block(struct side *from)
{
	const ssize_t size = recv(from->fd, block, BLOCK, MSG_PEEK);

	if (size > 0) {
		/* MSG_TRUNC discards the bytes without copying them again; see tcp(7). */
		recv(from->fd, block, deliver(from->other, (size_t)size), MSG_TRUNC);
	} else if (size == 0) {
		end_input(from);
	} else if (errno != EAGAIN) {
		fail(from, errno);
		end_input(from);
	}
}

static int wants_input(const struct side *side)
{
	return !side->is_drained && !side->other->is_full;
}

static int has_unacknowledged_output(int fd)
{
	int size = 0;

	ioctl(fd, TIOCOUTQ, &size);
	return size > 0;
}

/* Pass on the failure of the other side. A reset discards unsent output, so wait for that. */
static void schedule_reset(struct side *side)
{
	if (side->awaits_reset || !side->other->error || !side->other->is_drained)
		return;
	/* The kernel would give up on a paused client some minutes after close(). */
	side->awaits_ack = has_finished(side->other) && has_unacknowledged_output(side->fd);
	if (side->awaits_ack)
		return;
	side->awaits_reset = 1;
	side->is_full = 1;
	set_tcp_option(side->fd, TCP_NOTSENT_LOWAT, 1);
}

static int is_over(const struct connection *connection)
{
	const struct side *client = &connection->client;
	const struct side *server = &connection->server;

	if (client->error && server->error)
		return 1;
	if (client->awaits_reset)
		return !client->is_full;
	if (server->awaits_reset)
		return !server->is_full;
	return client->is_drained && server->is_drained;
}

/* Register the events that a side waits for. Returns 0 or -1. */
static int watch(struct side *side)
{
	const int operation = side->events ? EPOLL_CTL_MOD : EPOLL_CTL_ADD;
	struct epoll_event event = { .data.ptr = side };

	if (wants_input(side))
		event.events |= EPOLLIN;
	if (side->is_full)
		event.events |= EPOLLOUT;
	/* A half-closed socket is always writable, but the acknowledgement of its end is an edge. */
	if (side->awaits_ack)
		event.events |= EPOLLOUT | EPOLLET;
	/* A hangup cannot be masked, and would otherwise be reported without pause. */
	if (!event.events)
		event.events = EPOLLET;
	if (event.events == side->events)
		return 0;
	side->events = event.events;
	return epoll_ctl(side->connection->epoll_fd, operation, side->fd, &event);
}

static void settle(struct connection *connection)
{
	schedule_reset(&connection->client);
	schedule_reset(&connection->server);
	if (is_over(connection) || watch(&connection->client) || watch(&connection->server))
		close_connection(connection);
}

static void on_event(struct handler *handler, uint32_t events)
{
	struct side *side = (struct side *)handler;

	if (side->connection->is_closed)
		return;
	if (events & EPOLLERR)
		fail(side, take_error(side->fd));
	if (events & (EPOLLOUT | EPOLLHUP))
		side->is_full = 0;
	if (events & (EPOLLIN | EPOLLHUP) && wants_input(side))
		copy_block(side);
	settle(side->connection);
}

static int is_connected(int fd)
{
	struct sockaddr_storage peer;
	socklen_t size = sizeof peer;

	return !getpeername(fd, (struct sockaddr *)&peer, &size);
}

void connection_open(int epoll_fd, int client_fd, int server_fd)
{
	struct connection *connection = pool_take(&pool);

	if (!connection) {
		close(client_fd);
		close(server_fd);
		return;
	}
	connection->next_open = opened;
	connection->link = &opened;
	if (opened)
		opened->link = &connection->next_open;
	opened = connection;
	connection->epoll_fd = epoll_fd;
	connection->client = (struct side){
		.handler = { on_event },
		.connection = connection,
		.other = &connection->server,
		.fd = client_fd,
	};
	connection->server = (struct side){
		.handler = { on_event },
		.connection = connection,
		.other = &connection->client,
		.fd = server_fd,
		/* A half-close would abort a connection attempt, so the client has to wait. */
		.is_full = !is_connected(server_fd),
	};
	settle(connection);
}
