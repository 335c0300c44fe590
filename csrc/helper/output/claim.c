/*
 * Keep a master with a low `log_backups` from deleting the backups of another that shares its file.
 *
 * The highest number is an extended attribute of the file. It passes from file to file until its
 * owner's lines have expired, so a master that is gone needs no cleanup.
 */
#include <sys/xattr.h>

#include "helper/output/claim.h"
#include "protocol/constants.h"
#include "protocol/logger_messages.h"

#define CLAIM_NAME "user.lowsuper.backups"

/* FNV-1a */
static uint32_t hash_name(const char *name)
{
	uint32_t hash = 2166136261u;

	for (; *name; name++)
		hash = (hash ^ (unsigned char)*name) * 16777619u;
	return hash;
}

/* Any writer of the file can also change the attribute. */
static struct claim read_claim(int fd)
{
	struct claim claim;

	if (fgetxattr(fd, CLAIM_NAME, &claim, sizeof claim) != sizeof claim ||
	    claim.backups > LOWSUPER_LOG_BACKUPS_MAX)
		return (struct claim){ 0 };
	return claim;
}

struct claim find_other_claim(int fd, const char *name)
{
	const struct claim claim = read_claim(fd);

	return claim.owner == hash_name(name) ? (struct claim){ 0 } : claim;
}

void claim_backups(int fd, const char *name, uint32_t backups)
{
	const struct claim own = { hash_name(name), (uint16_t)backups, (uint16_t)backups };

	if (backups >= find_other_claim(fd, name).backups)
		fsetxattr(fd, CLAIM_NAME, &own, sizeof own, 0);
}

void pass_claim(int fd, struct claim claim)
{
	if (claim.rotations <= 1 || claim.backups <= read_claim(fd).backups)
		return;
	claim.rotations--;
	fsetxattr(fd, CLAIM_NAME, &claim, sizeof claim, 0);
}
