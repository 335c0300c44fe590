/* Protect a terminal that several daemons share; see screen.c. */
#ifndef LOWSUPER_SCREEN_H
#define LOWSUPER_SCREEN_H

#include <stddef.h>

struct screen_filter {
	enum { IN_TEXT, IN_ESCAPE, IN_CSI } state;
	unsigned number;	/* the latest parameter of a control sequence */
};

/* Remove the sequences that erase or overwrite earlier lines, in place. Returns the new size. */
size_t filter_screen(struct screen_filter *filter, char *bytes, size_t size);

#endif
