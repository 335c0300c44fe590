/* The logger's end of a daemon's FIFO; see fifo.c. */
#ifndef LOWSUPER_FIFO_H
#define LOWSUPER_FIFO_H

#include <stdint.h>
#include <sys/types.h>

#define FIFO_SIZE_MAX (1 << 20)

struct fifo {
	int fd;
	int capacity, charged;		/* `charged` is the part that counts against the budget */
	int64_t held_until;		/* boot_ns() until which a partial line waits, or 0 */
};

/* Prepare this process. Returns 0, or -1 on failure. */
int fifo_init(void);

/* Replace the descriptor with `fd`, which may be -1, and close the previous one. */
void fifo_open(struct fifo *fifo, int fd);

/* Set the capacity to `bytes`, or to less if the budget requires it, but not below `least`. */
void fifo_resize(struct fifo *fifo, int bytes, int least);

/*
 * Copy the next lines without removing them. With `may_hold`, a partial line waits for its end.
 * Returns their size, 0 at end of file, or -1 if there are none yet.
 */
ssize_t fifo_peek(struct fifo *fifo, const char **bytes, int may_hold);

/* Show the master and a later logger whether a line is unfinished; see LOWSUPER_LOG_STAMPS. */
void fifo_mark(const struct fifo *fifo, int is_mid_line);

/* Remove the bytes that fifo_peek() has returned. */
void fifo_consume(struct fifo *fifo, size_t size);

#endif
