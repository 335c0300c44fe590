/* The number of backups that the other masters of a shared log file keep. */
#ifndef LOWSUPER_CLAIM_H
#define LOWSUPER_CLAIM_H

#include <stdint.h>

/* Stored with the file, so the layout must not change. All zero means that there is no claim. */
struct claim {
	uint32_t owner;		/* a hash of the logger's name */
	uint16_t backups;
	uint16_t rotations;	/* until the owner's last lines have expired */
};

/* Record that the logger `name` writes to the file `fd`, and keeps that many backups. */
void claim_backups(int fd, const char *name, uint32_t backups);

/* Return the file's claim, unless it is that of the logger `name`, which may have lowered it. */
struct claim find_other_claim(int fd, const char *name);

/* Pass the claim of a rotated file on to its successor `fd`. */
void pass_claim(int fd, struct claim claim);

#endif
