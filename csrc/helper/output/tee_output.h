/* The tee's outputs; see tee_output.c. */
#ifndef LOWSUPER_TEE_OUTPUT_H
#define LOWSUPER_TEE_OUTPUT_H

#include "helper/output/tee_state.h"

void set_window_size(const struct source *source, int stream);
void set_output(int index, int fd);
void drop_staged(int index, int err);
void report_loss(int index);
int flush(int index);

#endif
