/* Find and signal the descendants of this process through /proc. */
#ifndef LOWSUPER_SUBTREE_H
#define LOWSUPER_SUBTREE_H

#include <stdint.h>

/* Let the next execve close every descriptor. */
int mark_fds(void);

/* The decimal number that `text` begins with, or 0. */
int number_of(const char *text);

/*
 * SIGKILL to the children of a subreaper. Again after each that was reaped, until there
 * is none: what it leaves behind is our child then.
 */
void kill_children(void);

/* A signal to everything below a subreaper. */
void signal_below_us(int signo);

#endif
