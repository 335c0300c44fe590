/* Find and signal the descendants of this process through /proc. */
#ifndef LOWSUPER_SUBTREE_H
#define LOWSUPER_SUBTREE_H

#include <stdint.h>

/* Set FD_CLOEXEC on every open descriptor. */
int set_all_cloexec(void);

/* Return the decimal number at the start of `text`, or 0. */
int parse_decimal(const char *text);

/*
 * Send SIGKILL to the children of a subreaper. Repeat the call after each reaped child, because its
 * orphans become children in turn.
 */
void kill_children(void);

/* Send a signal to all descendants of a subreaper. */
void signal_descendants(int signo);

#endif
