/*
 * The message from the master to the forwarder of a network. A forwarder survives a re-exec, so
 * this format must not change.
 *
 * In the other direction, one byte reports that the forwarder is out of descriptors or memory.
 */
#ifndef LOWSUPER_FORWARDER_MESSAGES_H
#define LOWSUPER_FORWARDER_MESSAGES_H

#include <stdint.h>

/* cffi:begin */

/*
 * Serve the attached listening socket until the master calls shutdown(2) on it. An IPv4 address
 * occupies the first four bytes of its field.
 */
struct lowsuper_forwarded_port {
	uint16_t family;
	uint16_t port;			/* of the server */
	uint32_t mark;			/* SO_MARK of the connections to the server */
	uint8_t server[16];		/* the address of the server */
	uint8_t local[16];		/* the address of both ends, for a client on loopback */
};
/* cffi:end */

#endif
