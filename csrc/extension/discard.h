/* Discard descriptors that another user has sent; see linux/discard.py. */
#ifndef LOWSUPER_DISCARD_H
#define LOWSUPER_DISCARD_H

/* cffi:begin */

#define LOWSUPER_DISCARD_MAX 65536

/*
 * Receive up to `size` bytes from a socket in a child that exits with the passed descriptors open.
 * Returns the child's PID as soon as the message has left the socket, or -errno.
 */
int lowsuper_discard(int fd, int size);

/* cffi:end */

#endif
