/* The tee's sources; see tee_source.c. */
#ifndef LOWSUPER_TEE_SOURCE_H
#define LOWSUPER_TEE_SOURCE_H

#include "helper/output/tee_state.h"

void free_if_done(int slot);
void read_source(int slot, int stream, int64_t now);
void hang_up_source(int slot, int stream, int64_t now);
int send_all(int64_t now);
void drop_all(void);
void set_label(const struct lowsuper_tee_msg *message);
void add_source(const struct lowsuper_tee_msg *message, int fd);

#endif
