/* A forwarded TCP connection: two sockets, each of which gets what the other receives. */
#ifndef LOWSUPER_FORWARDER_CONNECTION_H
#define LOWSUPER_FORWARDER_CONNECTION_H

#include <stdint.h>

/* The first member of every object that epoll(7) reports. */
struct handler {
	void (*handle)(struct handler *handler, uint32_t events);
};

/* Set the options of a new socket. */
void connection_prepare(int fd);

/* Take ownership of two prepared, nonblocking sockets. The server's may still be connecting. */
void connection_open(int epoll_fd, int client_fd, int server_fd);

/* Free the closed connections. No pending event may refer to them. */
void connection_collect(void);

/* Let the clients' sockets use their whole send buffer. Returns whether there are any. */
int connection_lift_limits(void);

#endif
