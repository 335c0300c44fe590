/* Find and signal the descendants of this process through /proc. */
#ifndef LOWSUPER_SUBTREE_H
#define LOWSUPER_SUBTREE_H

#include <stdint.h>

/* Set FD_CLOEXEC on every open descriptor. */
int mark_fds(void);

/* Return the decimal number at the start of `text`, or 0. */
int number_of(const char *text);

/*
 * Send SIGKILL to the children of a subreaper. Repeat the call after each reaped child, because its
 * orphans become children in turn.
 */
void kill_children(void);

/* Send a signal to all descendants of a subreaper. */
void signal_below_us(int signo);

#endif
