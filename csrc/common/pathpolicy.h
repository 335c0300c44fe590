/* Resolve paths so that a user who controls part of one gains nothing; see pathpolicy.c. */
#ifndef LOWSUPER_PATHPOLICY_H
#define LOWSUPER_PATHPOLICY_H

#include <stdint.h>

/* cffi:begin */

/* What the caller will do with a path. A user whose link is followed must be able to do the same. */
enum lowsuper_path_use {
	LOWSUPER_PATH_SEARCH = 1,	/* X_OK: enter a directory */
	LOWSUPER_PATH_WRITE = 2,	/* W_OK: write to a file or in a directory, or create a file */
	LOWSUPER_PATH_READ = 4,		/* R_OK */
	LOWSUPER_PATH_OWN = 8,		/* change the owner or mode */
	LOWSUPER_PATH_ENTRY = 16,	/* create, remove, rename or mount over the last component */
	LOWSUPER_PATH_CREATE = 32,	/* create the file if it does not exist */
	/* Modifiers: */
	LOWSUPER_PATH_NOFOLLOW = 64,	/* do not follow a link in the last component */
	LOWSUPER_PATH_NO_MAGIC = 128,	/* do not follow the links in /proc/PID, which ignore the root */
	LOWSUPER_PATH_PARENTS = 256,	/* create missing parent directories */
	LOWSUPER_PATH_OUTPUT = 512,	/* a log: a link may lead to our own standard output or error */
	LOWSUPER_PATH_STRICT = 1024,	/* distrust root's links below any directory that others modify */
	LOWSUPER_PATH_FRESH_ROOT = 2048,	/* the root is a new copy of an image: trust its links */
	LOWSUPER_PATH_UNEXPOSED = 4096	/* refuse to look up any name in an exposed directory */
};

enum lowsuper_path_reason {
	LOWSUPER_REFUSED_NONE,		/* errno is the only information */
	LOWSUPER_REFUSED_LINK,		/* a user's link leads where that user lacks access */
	LOWSUPER_REFUSED_MOVABLE_LINK,	/* the same for root's link in a user's directory */
	LOWSUPER_REFUSED_HARD_LINK,	/* the file has another name, or had one a moment ago */
	/* The further checks of logfile.c: */
	LOWSUPER_REFUSED_TYPE,
	LOWSUPER_REFUSED_OWNER,
	LOWSUPER_REFUSED_NO_READER,
	/* The rule for containers. The component is the exposed directory. */
	LOWSUPER_REFUSED_EXPOSED
};

/* What the user of a refused link cannot do with its target. */
enum lowsuper_path_lack {
	LOWSUPER_LACKS_NOTHING,		/* or unknown */
	LOWSUPER_LACKS_SEARCH,		/* in the target or on the way to it */
	LOWSUPER_LACKS_READ,
	LOWSUPER_LACKS_WRITE,
	LOWSUPER_LACKS_OWNERSHIP,
	LOWSUPER_LACKS_CREATION,	/* of a missing file or directory */
	LOWSUPER_LACKS_REPLACEMENT	/* of the file, or of those in the directory */
};

/* Who else can change the meaning of a name in a directory. The logger's protocol has these. */
enum lowsuper_path_trust {
	LOWSUPER_PATH_TRUSTED,		/* no other user */
	LOWSUPER_PATH_SHARED,		/* other users */
	LOWSUPER_PATH_STICKY		/* other users can add entries, but not replace ours */
};

struct lowsuper_refusal {
	int32_t reason;			/* enum lowsuper_path_reason */
	int32_t is_group;		/* `id` is a group */
	uint32_t id;			/* the user or group in control; UINT32_MAX: every user */
	char user[36];			/* that user's name, or "" */
	char component[460];		/* the path of the refused link or file; may be truncated */
	int32_t lacks;			/* for a link: enum lowsuper_path_lack */
};

struct lowsuper_path {
	/* Set by the caller: */
	int32_t root_fd;		/* a directory to treat as the root and working directory, or -1 */
	uint32_t trusted_uid;		/* a user to trust besides root and the effective user, or 0 */
	/* The paths of the exposed directories, as consecutive strings up to an empty one; or NULL. */
	const char *exposed;
	/* The result. After a success, the caller closes both descriptors. */
	int32_t dir_fd;			/* O_PATH descriptor of the directory that contains `name` */
	int32_t fd;			/* O_PATH descriptor of the file, or -1 if it does not exist */
	int32_t trust;			/* enum lowsuper_path_trust */
	int32_t is_fixed;		/* no other user can make the path name another file */
	int32_t is_magic;		/* `name` is a link in /proc that leads to `fd` */
	char name[260];			/* LOWSUPER_NAME_SIZE */
	struct lowsuper_refusal refusal;
};

/* Resolve `path` for a `use`, which is a mask of enum lowsuper_path_use. Returns 0 or -errno. */
int lowsuper_path_resolve(const char *path, int use, struct lowsuper_path *result);

/* Open `path` as open(2) does, close-on-exec. Returns the descriptor or -errno. */
int lowsuper_path_open(const char *path, const char *exposed, int use, int flags, uint32_t mode,
		       struct lowsuper_refusal *refusal);

/* cffi:end */

/* Return whether the file `fd`, which was opened in `dir_fd`, may have another name. */
int path_has_other_name(int dir_fd, int fd);

/* Record that the file `fd` is refused because of the user `uid`. Returns -EPERM. */
int path_refuse(struct lowsuper_refusal *refusal, enum lowsuper_path_reason reason, int fd,
		uint32_t uid);

#endif
