/* The rotation settings of the other masters of a shared log file. */
#ifndef LOWSUPER_CLAIM_H
#define LOWSUPER_CLAIM_H

#include <stdint.h>

#include "protocol/logger_messages.h"

enum claim_key { CLAIM_BACKUPS, CLAIM_SIZE, CLAIM_AGE, CLAIM_KEYS };

/* Stored with the file, so the layout must not change. All zero means that there is no claim. */
struct claim {
	uint32_t owner;		/* a hash of the logger's name */
	uint16_t backups;
	uint16_t rotations;	/* until the owner's last lines have expired */
	int64_t value;		/* not stored for CLAIM_BACKUPS, where it is `backups` */
};

struct claims {
	struct claim by_key[CLAIM_KEYS];
};

/* Record that the logger `name` writes to the file `fd` with these settings. */
void claim_file(int fd, const char *name, const struct lowsuper_log_msg *config);

/* Return the file's claims, except those of the logger `name`, which may have lowered them. */
struct claims find_other_claims(int fd, const char *name);

/* Pass the claims of a rotated file on to its successor `fd`. */
void pass_claims(int fd, const struct claims *claims);

#endif
