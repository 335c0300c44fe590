/*
 * Keep a master with low rotation settings from deleting the lines of another that shares its file.
 *
 * The highest value of each is an extended attribute of the file. It passes from file to file until
 * its owner's lines have expired, so a master that is gone needs no cleanup.
 */
#include <stddef.h>
#include <sys/xattr.h>

#include "helper/output/claim.h"
#include "protocol/constants.h"

#define VALUE_MAX (INT64_MAX / 2)	/* an age is added to the time */

static const char *const attributes[CLAIM_KEYS] = {
	[CLAIM_BACKUPS] = "user.lowsuper.backups",
	[CLAIM_SIZE] = "user.lowsuper.size",
	[CLAIM_AGE] = "user.lowsuper.age",
};

/* FNV-1a */
static uint32_t hash_name(const char *name)
{
	uint32_t hash = 2166136261u;

	for (; *name; name++)
		hash = (hash ^ (unsigned char)*name) * 16777619u;
	return hash;
}

static size_t stored_size(enum claim_key key)
{
	return key == CLAIM_BACKUPS ? offsetof(struct claim, value) : sizeof(struct claim);
}

/* Any writer of the file can also change the attribute. */
static struct claim read_claim(int fd, enum claim_key key)
{
	const size_t size = stored_size(key);
	struct claim claim = { 0 };

	if (fgetxattr(fd, attributes[key], &claim, size) != (ssize_t)size)
		return (struct claim){ 0 };
	if (claim.backups > LOWSUPER_LOG_BACKUPS_MAX || claim.value < 0 || claim.value > VALUE_MAX)
		return (struct claim){ 0 };
	if (key == CLAIM_BACKUPS)
		claim.value = claim.backups;
	return claim;
}

struct claims find_other_claims(int fd, const char *name)
{
	struct claims others = { 0 };

	for (enum claim_key key = 0; key < CLAIM_KEYS; key++) {
		const struct claim claim = read_claim(fd, key);

		if (claim.owner != hash_name(name))
			others.by_key[key] = claim;
	}
	return others;
}

void claim_file(int fd, const char *name, const struct lowsuper_log_msg *config)
{
	const int64_t values[] = { config->backups, (int64_t)config->max_bytes, config->max_age_ns };
	const uint16_t backups = (uint16_t)config->backups;

	for (enum claim_key key = 0; key < CLAIM_KEYS; key++) {
		const struct claim own = { hash_name(name), backups, backups, values[key] };
		const struct claim old = read_claim(fd, key);

		if (old.owner == own.owner || (own.value && own.value >= old.value))
			fsetxattr(fd, attributes[key], &own, stored_size(key), 0);
	}
}

void pass_claims(int fd, const struct claims *claims)
{
	for (enum claim_key key = 0; key < CLAIM_KEYS; key++) {
		struct claim claim = claims->by_key[key];

		if (claim.rotations <= 1 || claim.value <= read_claim(fd, key).value)
			continue;
		claim.rotations--;
		fsetxattr(fd, attributes[key], &claim, stored_size(key), 0);
	}
}
