/* Numeric process attributes of a daemon, such as its nice value. */
#ifndef LOWSUPER_SETTINGS_H
#define LOWSUPER_SETTINGS_H

#include <stdint.h>

/* cffi:begin */

struct lowsuper_setting {
	int32_t id;			/* see lowsuper_setting_name */
	int32_t value;
};

const char *lowsuper_setting_name(int id);	/* NULL if `id` is out of range */

/* cffi:end */

/* Returns 0, or -1 and sets errno. */
int setting_apply(const struct lowsuper_setting *setting);

#endif
