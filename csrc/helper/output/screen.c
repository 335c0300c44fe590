/* Keep one daemon from erasing the lines of others on a terminal; see console_codes(4). */
#include "helper/output/screen.h"

#define ESC '\033'
#define CAN '\030'	/* makes the terminal abandon a sequence */

/* Return whether the control sequence that ends with `final` can hide earlier lines. */
static int hides_lines(char final, unsigned number)
{
	/* Erase the display, move to another row, or scroll. */
	for (const char *each = "JHfdAFSTr"; *each; each++)
		if (final == *each)
			return 1;
	/* Switch to or from the alternate screen. */
	return (final == 'h' || final == 'l') && (number == 47 || number == 1047 || number == 1049);
}

/* Advance by one byte. Returns whether it completes a sequence that must be removed. */
static int advance(struct screen_filter *filter, char byte)
{
	if (byte == ESC) {
		*filter = (struct screen_filter){ .state = IN_ESCAPE };
	} else if (filter->state == IN_ESCAPE) {
		filter->state = byte == '[' ? IN_CSI : IN_TEXT;
		return byte == 'c' || byte == 'M'; /* reset, reverse line feed */
	} else if (filter->state == IN_CSI && byte >= ' ' && byte < '@') {
		const unsigned digit = (unsigned)(byte - '0');

		filter->number = digit <= 9 ? filter->number * 10 + digit : 0;
	} else if (filter->state == IN_CSI) {
		filter->state = IN_TEXT;
		return hides_lines(byte, filter->number);
	}
	return 0;
}

size_t filter_screen(struct screen_filter *filter, char *bytes, size_t size)
{
	char *to = bytes, *sequence = NULL;

	for (size_t i = 0; i < size; i++) {
		if (bytes[i] == ESC)
			sequence = to;
		if (!advance(filter, bytes[i]))
			*to++ = bytes[i];
		else if (sequence)
			to = sequence;
		else
			*to++ = CAN; /* the terminal has received the beginning already */
	}
	return (size_t)(to - bytes);
}
