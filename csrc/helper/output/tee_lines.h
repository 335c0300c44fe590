/* Lines on their way from the rings to the outputs; see tee_lines.c. */
#ifndef LOWSUPER_TEE_LINES_H
#define LOWSUPER_TEE_LINES_H

#include "helper/output/tee_state.h"

const char *unsent_bytes(struct lowsuper_ring *ring, size_t size);
int unread_bytes(int fd);
int holds_partial_line(const struct source *source);
void send_to(int index, int64_t now);
void terminate_lines(void);

#endif
