/* Timestamps for `log_timestamps`. */
#ifndef LOWSUPER_STAMP_H
#define LOWSUPER_STAMP_H

#include <stddef.h>

#define STAMP_SIZE 25		/* "2026-01-31T23:59:59.999Z " */
#define STAMP_BATCH 131072	/* stamp_lines() starts no further line after this much output */
#define STAMP_MARGIN (STAMP_BATCH + 64)

/*
 * Copy lines from `*bytes` to `to`, each after the current time, and advance `*bytes`. `to` needs
 * room for the input plus STAMP_MARGIN. `*is_mid_line` carries a partial line over to the next
 * call. Returns the size of the output.
 */
size_t stamp_lines(char *to, const char **bytes, const char *end, int *is_mid_line);

#endif
