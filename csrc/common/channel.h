/* Send and receive one message and one descriptor. Errors are returned as -errno. */
#ifndef LOWSUPER_CHANNEL_H
#define LOWSUPER_CHANNEL_H

#include <stdint.h>

/* cffi:begin */

int lowsuper_receive(int fd, void *message, int size, int32_t *passed_fd);
int lowsuper_send(int fd, const void *message, int size, int pass_fd);

/* cffi:end */

#endif
