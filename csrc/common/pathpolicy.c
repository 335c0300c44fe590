/*
 * The path policy: a user who controls part of a path gains nothing through it.
 *
 * A path is resolved one component at a time by descriptor, and the caller uses the descriptors
 * that were checked. Another user's symbolic link makes that user a suspect, who must be able to
 * search every further directory and to use the file as the caller is about to. A suspect is
 * cleared when the link has led into a directory that the suspect can modify, because renaming
 * files would have had the same effect as the link. This is what keeps release links working.
 *
 * A link of root's in a user's directory counts as the user's, who could have moved it there from
 * another name. A second hard link in such a directory counts as a link too.
 *
 * Root in a container can create links of root's in the host directories that it can write to. The
 * caller names these exposed directories. A path that follows a link at or below one of them must
 * end at or below it. The container cannot move a directory out of its mount, so the result stays
 * valid for as long as the descriptors are open.
 *
 * This file is linked into both the extension and the helper program.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stddef.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <unistd.h>

#include "common/accounts.h"
#include "common/pathpolicy.h"
#include "common/syscalls.h"

#define LINKS_MAX 40			/* as in path_resolution(7) */
#define SUSPECTS_MAX 8
#define OPEN_ATTEMPTS 10
#define LOOKUP_FLAGS (O_PATH | O_NOFOLLOW | O_CLOEXEC)
#define PERMISSIONS (R_OK | W_OK | X_OK)
#define CHANGES (W_OK | LOWSUPER_PATH_OWN | LOWSUPER_PATH_ENTRY | LOWSUPER_PATH_CREATE)
#define PROC_MAGIC 0x9fa0
#define FUSE_MAGIC 0x65735546
#define RESOLVE_NO_MAGICLINKS_ 2u

struct file {
	int fd;
	struct stat status;
};

struct suspect {
	struct account account;
	struct stat home;		/* the directory that contains the link */
	const char *target_end;		/* the suspect can influence the walk up to here in `rest` */
	int is_locked_out;		/* the walk has passed where the suspect cannot */
	struct lowsuper_refusal refusal;
};

/* The user or group that can modify a directory; neither means every user. */
struct writer {
	uint32_t uid, gid;
};

struct exposed {
	const char *path;
	dev_t device;
	ino_t inode;
};

struct walk {
	struct lowsuper_path *result;
	int use;
	uid_t euid;
	struct file directory;		/* the directory reached so far */
	struct writer writer;		/* of the last directory that others can modify */
	int is_writable;		/* others can modify `directory` itself */
	int has_writer;
	int needs_directory;		/* the last component is followed by a slash */
	int links, suspect_count, bound_count;
	struct suspect suspects[SUSPECTS_MAX];
	struct exposed bounds[LINKS_MAX]; /* the walk must end in each of these directories */
	char *next;			/* the unresolved end of `rest`; links are inserted before it */
	const char *link_end;		/* the end of the last link's target in `rest` */
	char rest[2 * PATH_MAX];
};

static int fail(int err)
{
	errno = err;
	return -1;
}

static int is_same(const struct stat *a, const struct stat *b)
{
	return a->st_dev == b->st_dev && a->st_ino == b->st_ino;
}

static int is_trusted(const struct walk *walk, uid_t uid)
{
	return !uid || uid == walk->euid || uid == walk->result->trusted_uid;
}

static int is_on(int fd, long magic)
{
	struct statfs status;

	return !fstatfs(fd, &status) && (long)status.f_type == magic;
}

/* Return whether to doubt the owner of a file where users can mount. FUSE can report any owner. */
static int may_be_forged(const struct walk *walk, int fd)
{
	return walk->use & LOWSUPER_PATH_STRICT || is_on(fd, FUSE_MAGIC);
}

/* Take ownership of `fd`, the result of an open call. */
static int hold(struct file *file, int fd)
{
	file->fd = fd;
	if (fd < 0 || !fstat(fd, &file->status))
		return fd < 0 ? -1 : 0;
	close(fd);
	return file->fd = -1;
}

/* Refusals. */

static void describe(struct lowsuper_refusal *refusal, enum lowsuper_path_reason reason, int fd,
		     const struct account *account)
{
	char path[PROC_FD_SIZE];

	*refusal = (struct lowsuper_refusal){ .reason = (int32_t)reason };
	refusal->is_group = account->uid == NO_ID;
	refusal->id = refusal->is_group ? account->gid : account->uid;
	strcpy(refusal->user, account->name);
	if (readlink(proc_fd_path(path, fd), refusal->component, sizeof refusal->component - 1) < 0)
		refusal->component[0] = '\0';
}

int path_refuse(struct lowsuper_refusal *refusal, enum lowsuper_path_reason reason, int fd,
		uint32_t uid)
{
	const struct account account = account_find(-1, uid);

	describe(refusal, reason, fd, &account);
	return -EPERM;
}

static int refuse(struct walk *walk, const struct suspect *suspect, enum lowsuper_path_lack lacks)
{
	walk->result->refusal = suspect->refusal;
	walk->result->refusal.lacks = (int32_t)(suspect->is_locked_out ? LOWSUPER_LACKS_SEARCH : lacks);
	return fail(EPERM);
}

/* Exposed directories. */

/* Return whether a file is the one that `exposed` identifies. */
static int is_identified(const struct exposed *exposed, const struct stat *status)
{
	return exposed->device == status->st_dev && exposed->inode == status->st_ino;
}

/* Return how many levels a directory is below `top`, INT_MAX if it is elsewhere, or -1. */
static int find_depth(const struct file *directory, const struct exposed *top)
{
	struct file current = *directory, parent;
	int depth = 0;

	while (depth >= 0 && depth < INT_MAX && !is_identified(top, &current.status)) {
		if (hold(&parent, openat(current.fd, "..", LOOKUP_FLAGS)))
			depth = -1;
		else
			depth = is_same(&parent.status, &current.status) ? INT_MAX : depth + 1;
		if (current.fd != directory->fd)
			close(current.fd);
		current = parent;
	}
	if (current.fd >= 0 && current.fd != directory->fd)
		close(current.fd);
	return depth;
}

/* Find the innermost exposed directory that contains the current one. Returns 1, 0 or -1. */
static int find_exposed(const struct walk *walk, struct exposed *found)
{
	int least = INT_MAX;

	for (const char *path = walk->result->exposed; path && *path; path += strlen(path) + 1) {
		struct exposed each;
		struct stat status;
		int depth;

		if (stat(path, &status))
			continue; /* a volume may not exist yet */
		each = (struct exposed){ path, status.st_dev, status.st_ino };
		depth = find_depth(&walk->directory, &each);
		if (depth < 0)
			return -1;
		if (depth < least) {
			least = depth;
			*found = each;
		}
	}
	return least < INT_MAX;
}

static int refuse_exposed(struct walk *walk, const struct exposed *exposed)
{
	struct lowsuper_refusal *const refusal = &walk->result->refusal;

	*refusal = (struct lowsuper_refusal){ .reason = LOWSUPER_REFUSED_EXPOSED };
	memcpy(refusal->component, exposed->path,
	       strnlen(exposed->path, sizeof refusal->component - 1));
	return fail(EPERM);
}

/* Note that the walk follows a link in the current directory. */
static int add_bound(struct walk *walk)
{
	const int found = find_exposed(walk, &walk->bounds[walk->bound_count]);

	walk->bound_count += found > 0;
	return found < 0 ? -1 : 0;
}

/* Refuse unless the walk may end in the current directory, at `file` if that is not NULL. */
static int check_bounds(struct walk *walk, const struct file *file)
{
	const int is_parent = file && file->fd >= 0 && !strcmp(walk->result->name, "..");
	const int uses_file = file && file->fd >= 0 && !(walk->use & LOWSUPER_PATH_NOFOLLOW);

	for (int i = 0; i < walk->bound_count; i++) {
		const struct exposed *const bound = &walk->bounds[i];
		int depth;

		if (uses_file && is_identified(bound, &file->status))
			continue;
		depth = find_depth(is_parent ? file : &walk->directory, bound);
		if (depth < 0)
			return -1;
		if (depth == INT_MAX)
			return refuse_exposed(walk, bound);
	}
	return 0;
}

static int check_unexposed(struct walk *walk)
{
	struct exposed exposed = { "", 0, 0 };

	if (!(walk->use & LOWSUPER_PATH_UNEXPOSED) || !find_exposed(walk, &exposed))
		return 0;
	return refuse_exposed(walk, &exposed); /* also if the search has failed */
}

/* Directories. */

/* Return whether another user can add entries to the current directory, and remember who. */
static int find_writer(struct walk *walk)
{
	const struct stat *const status = &walk->directory.status;

	if (!is_trusted(walk, status->st_uid))
		walk->writer = (struct writer){ status->st_uid, NO_ID };
	else if (status->st_mode & S_IWOTH ||
		 (status->st_mode & S_IWGRP && has_acl(walk->directory.fd)))
		walk->writer = (struct writer){ NO_ID, NO_ID };
	else if (status->st_mode & S_IWGRP &&
		 !lowsuper_has_private_group(walk->directory.fd, walk->euid))
		walk->writer = (struct writer){ NO_ID, status->st_gid };
	else
		return 0;
	return 1;
}

static struct account find_account(const struct walk *walk, struct writer writer)
{
	const struct account group = { walk->result->root_fd, NO_ID, writer.gid, "" };

	return writer.uid == NO_ID ? group : account_find(group.root_fd, writer.uid);
}

static int is_sticky(const struct walk *walk)
{
	return walk->directory.status.st_mode & S_ISVTX &&
	       is_trusted(walk, walk->directory.status.st_uid);
}

/* Advance to a directory, taking ownership of it. */
static int enter(struct walk *walk, struct file directory)
{
	int32_t *const trust = &walk->result->trust;

	if (!S_ISDIR(directory.status.st_mode)) {
		close(directory.fd);
		return fail(ENOTDIR);
	}
	if (*trust == LOWSUPER_PATH_STICKY) {
		const int is_mounted = directory.status.st_dev != walk->directory.status.st_dev &&
				       may_be_forged(walk, directory.fd);

		*trust = is_mounted ? LOWSUPER_PATH_SHARED : LOWSUPER_PATH_TRUSTED;
		walk->has_writer |= is_mounted;
	}
	if (walk->directory.fd >= 0)
		close(walk->directory.fd);
	walk->directory = directory;
	walk->is_writable = find_writer(walk);
	if (walk->is_writable && !is_sticky(walk)) {
		*trust = LOWSUPER_PATH_SHARED;
		walk->has_writer = 1;
	} else if (walk->is_writable && *trust == LOWSUPER_PATH_TRUSTED) {
		*trust = LOWSUPER_PATH_STICKY;
	}
	return 0;
}

/* Start at "/" or ".". */
static int start_at(struct walk *walk, const char *name)
{
	const int root_fd = walk->result->root_fd;
	struct file start;

	if (hold(&start, root_fd < 0 ? open(name, LOOKUP_FLAGS) : openat(root_fd, ".", LOOKUP_FLAGS)))
		return -1;
	return enter(walk, start);
}

static int is_at_root(const struct walk *walk)
{
	struct stat root;

	return !fstat(walk->result->root_fd, &root) && is_same(&root, &walk->directory.status);
}

/* Suspects. */

static int may(const struct suspect *suspect, const struct file *file, int wanted)
{
	return account_may(&suspect->account, file->fd, &file->status, wanted);
}

/* Return whether the suspect can replace any entry of a directory. */
static int controls(const struct suspect *suspect, const struct file *directory)
{
	return directory->status.st_uid == suspect->account.uid ||
	       (!(directory->status.st_mode & S_ISVTX) && may(suspect, directory, W_OK | X_OK));
}

/*
 * Return whether the last component is output in a sticky directory of the suspect's group, and the
 * link has chosen only the directory. The logs, pidfiles and sockets that root has created there
 * must stay usable, but no file may be disclosed or given away.
 */
static int is_team_output(const struct walk *walk, const struct suspect *suspect)
{
	const int is_log = walk->use & W_OK && walk->use & LOWSUPER_PATH_STRICT;

	if (*walk->next || walk->next == suspect->target_end)
		return 0;
	if (walk->use & LOWSUPER_PATH_OWN || (walk->use & R_OK && !is_log))
		return 0;
	return !(walk->directory.status.st_mode & S_IWOTH) &&
	       may(suspect, &walk->directory, W_OK | X_OK);
}

/* Return whether a directory is at or below one that the suspect owns, or `other` if not NULL. */
static int is_below_own(const struct suspect *suspect, const struct file *directory,
			const struct stat *other)
{
	struct file current = *directory, parent;
	int found = 0, is_top = 0;

	while (!found && !is_top) {
		found = current.status.st_uid == suspect->account.uid ||
			(other && is_same(&current.status, other));
		is_top = hold(&parent, openat(current.fd, "..", LOOKUP_FLAGS)) ||
			 is_same(&parent.status, &current.status);
		if (current.fd != directory->fd)
			close(current.fd);
		current = parent;
	}
	close(current.fd);
	return found;
}

/* Return whether the suspect gains nothing from having led the walk to `file`, which may be -1. */
static int is_cleared(const struct walk *walk, const struct suspect *suspect,
		      const struct file *file)
{
	const int is_directory = file->fd >= 0 && S_ISDIR(file->status.st_mode);

	if (walk->next < suspect->target_end)
		return 0;
	/* Root chose this target. Moving the link only selects another part of the user's own tree. */
	if (suspect->refusal.reason == LOWSUPER_REFUSED_MOVABLE_LINK &&
	    is_below_own(suspect, is_directory ? file : &walk->directory, &suspect->home))
		return 1;
	/* Without root at stake, a link may choose among the directories in its owner's tree. */
	if (walk->euid && is_directory && *walk->next && is_below_own(suspect, file, NULL))
		return 1;
	if (suspect->is_locked_out)
		return 0;
	if (is_directory ? controls(suspect, file) : is_team_output(walk, suspect))
		return 1;
	if (!strcmp(walk->result->name, "..") || !controls(suspect, &walk->directory))
		return 0;
	if (!is_directory || may(suspect, file, X_OK))
		return 1;
	/* A release that the deploying user has handed over, as opposed to a private one of root's. */
	return is_below_own(suspect, &walk->directory, &suspect->home) &&
	       (file->status.st_uid || file->status.st_mode & S_IXGRP);
}

static void clear_suspects(struct walk *walk, const struct file *file)
{
	for (int i = walk->suspect_count; i-- > 0;)
		if (is_cleared(walk, &walk->suspects[i], file))
			walk->suspects[i] = walk->suspects[--walk->suspect_count];
}

/* An absolute target may return to the link's own directory by a way that the user cannot take. */
static void check_search(struct walk *walk)
{
	for (int i = 0; i < walk->suspect_count; i++) {
		struct suspect *const suspect = &walk->suspects[i];

		if (is_same(&walk->directory.status, &suspect->home))
			suspect->is_locked_out = 0;
		suspect->is_locked_out |= !may(suspect, &walk->directory, X_OK);
		/* In /proc, the mode does not decide access, and names depend on the caller. */
		if (is_on(walk->directory.fd, PROC_MAGIC)) {
			suspect->is_locked_out = 1;
			suspect->home = (struct stat){ 0 };
		}
	}
}

static int is_on_root(const struct file *directory)
{
	struct stat root;

	return !stat("/", &root) && root.st_dev == directory->status.st_dev;
}

/* Return whether another user controls a link in the current directory, and store who. */
static int find_link_user(const struct walk *walk, const struct file *link, struct writer *user)
{
	*user = walk->writer;
	if (walk->use & LOWSUPER_PATH_FRESH_ROOT && is_on_root(&walk->directory))
		return 0;
	if (!is_trusted(walk, link->status.st_uid)) {
		*user = (struct writer){ link->status.st_uid, NO_ID };
		return 1;
	}
	if (walk->is_writable && link->status.st_nlink > 1)
		return 1;
	if (walk->has_writer && may_be_forged(walk, link->fd))
		return 1;
	/* A group that can write to a directory of root's, such as /var/log, is an administrator's. */
	return walk->is_writable && !is_sticky(walk) && user->gid == NO_ID;
}

/* Return the end of the last ".." in the unresolved path, where a link still decides the result. */
static const char *skip_parents(const char *next)
{
	const char *end = next;

	for (const char *at = next; (at = strstr(at, "..")); at += 2)
		if ((at == next || at[-1] == '/') && (!at[2] || at[2] == '/'))
			end = at + 2;
	return end;
}

static int add_suspect(struct walk *walk, const struct file *link)
{
	const char *const target_end = skip_parents(walk->next);
	struct suspect suspect = { .home = walk->directory.status, .target_end = target_end };
	struct writer user;

	for (int i = 0; i < walk->suspect_count; i++)
		if (walk->suspects[i].target_end < target_end)
			walk->suspects[i].target_end = target_end;
	if (!find_link_user(walk, link, &user))
		return 0;
	suspect.account = find_account(walk, user);
	/* A user who is not listed, as in a jail or with LDAP, needed the group to create the link. */
	if (suspect.account.gid == NO_ID && user.uid != NO_ID && walk->is_writable && walk->writer.gid)
		suspect.account.gid = walk->writer.gid;
	describe(&suspect.refusal,
		 link->status.st_uid == user.uid || is_on(link->fd, FUSE_MAGIC) ?
			 LOWSUPER_REFUSED_LINK :
			 LOWSUPER_REFUSED_MOVABLE_LINK,
		 link->fd, &suspect.account);
	if (!suspect.refusal.component[0])
		strcpy(suspect.refusal.component, walk->result->name);
	if (walk->suspect_count == SUSPECTS_MAX)
		return refuse(walk, &suspect, LOWSUPER_LACKS_NOTHING);
	walk->suspects[walk->suspect_count++] = suspect;
	walk->result->trust = LOWSUPER_PATH_SHARED;
	return 0;
}

/* Links. */

/* Insert the target of a link before the unresolved path. */
static int follow(struct walk *walk, const struct file *link, int is_last)
{
	char target[PATH_MAX];
	const ssize_t size = readlinkat(link->fd, "", target, sizeof target);
	struct stat status;

	if (size < 0)
		return -1;
	if (++walk->links > LINKS_MAX)
		return fail(ELOOP);
	if (!size || size >= walk->next - walk->rest)
		return fail(ENAMETOOLONG);
	if (add_suspect(walk, link) || add_bound(walk))
		return -1;
	/* Do not circumvent protected_symlinks; see proc_sys_fs(5). */
	if (is_last && is_sticky(walk) && !is_trusted(walk, link->status.st_uid) &&
	    fstatat(walk->directory.fd, walk->result->name, &status, 0) && errno == EACCES) {
		if (!walk->suspect_count) /* the links of a fresh root have none */
			return -1;
		return refuse(walk, &walk->suspects[walk->suspect_count - 1], LOWSUPER_LACKS_NOTHING);
	}
	walk->needs_directory |= is_last && target[size - 1] == '/';
	if (walk->link_end < walk->next)
		walk->link_end = walk->next;
	*--walk->next = '/';
	walk->next = memcpy(walk->next - size, target, (size_t)size);
	return target[0] == '/' ? start_at(walk, "/") : 0;
}

/*
 * Return whether the kernel must follow a link. Those in /proc/PID lead to files that need not have
 * a name. A caller that goes on to use the name, as logfile.c does, gets the link's text instead.
 */
static int is_magic(const struct walk *walk, const struct file *link, int is_last)
{
	return !(is_last && walk->use & (LOWSUPER_PATH_ENTRY | LOWSUPER_PATH_STRICT) &&
		 !(walk->use & LOWSUPER_PATH_NO_MAGIC)) &&
	       is_on(link->fd, PROC_MAGIC);
}

/* Replace `file`, a link in /proc, with its target. */
static int follow_magic(struct walk *walk, struct file *file)
{
	const struct sys_open_how how = { .flags = O_PATH | O_CLOEXEC,
					  .resolve = RESOLVE_NO_MAGICLINKS_ };
	const char *const name = walk->result->name;

	close(file->fd);
	if (walk->use & LOWSUPER_PATH_NO_MAGIC)
		return hold(file, sys_openat2(walk->directory.fd, name, &how));
	return hold(file, openat(walk->directory.fd, name, O_PATH | O_CLOEXEC));
}

/*
 * Race: a user hard-links one of our files and removes the link after we have opened it, so that
 * st_nlink is 1. /proc then shows the opened name as deleted, even if that name is created again.
 * The kernel calls d_delete() after it lowers the link count, both under the directory's lock, for
 * which getdents(2) waits.
 */
int path_has_other_name(int dir_fd, int fd)
{
	static const char suffix[] = " (deleted)";
	const ssize_t length = sizeof suffix - 1;
	char path[PROC_FD_SIZE], buffer[PATH_MAX] __attribute__((aligned(8)));
	struct stat status;
	ssize_t size;
	int list_fd;

	if (fstat(fd, &status) || status.st_nlink != 1)
		return 1;
	list_fd = openat(dir_fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	while (sys_getdents(list_fd, buffer, 1024) < 0 && errno == EINTR)
		;
	close(list_fd);
	size = readlink(proc_fd_path(path, fd), buffer, sizeof buffer);
	return size < length ? size < 0 : !memcmp(buffer + size - length, suffix, (size_t)length);
}

/* The last component. */

/* Return what keeps the account from doing with a file what the caller is about to do. */
static enum lowsuper_path_lack find_lack(const struct walk *walk, const struct account *account,
					 const struct file *file)
{
	const struct file *const parent = &walk->directory;
	const int is_owner = file->fd >= 0 && file->status.st_uid == account->uid;
	int wanted = walk->use & PERMISSIONS;

	if (file->fd < 0) {
		if (walk->use & CHANGES && !account_may(account, parent->fd, &parent->status, W_OK | X_OK))
			return LOWSUPER_LACKS_CREATION;
		return LOWSUPER_LACKS_NOTHING;
	}
	if (walk->use & LOWSUPER_PATH_ENTRY) {
		if (is_owner && is_sticky(walk) && account_may(account, parent->fd, &parent->status, W_OK))
			return LOWSUPER_LACKS_NOTHING;
		return LOWSUPER_LACKS_REPLACEMENT;
	}
	if (walk->use & LOWSUPER_PATH_OWN)
		return is_owner ? LOWSUPER_LACKS_NOTHING : LOWSUPER_LACKS_OWNERSHIP;
	if (S_ISDIR(file->status.st_mode) && wanted & W_OK)
		return LOWSUPER_LACKS_REPLACEMENT; /* a suspect who controls it has been cleared */
	if (S_ISDIR(file->status.st_mode))
		wanted |= X_OK;
	if (account_may(account, file->fd, &file->status, wanted))
		return LOWSUPER_LACKS_NOTHING;
	if (!account_may(account, file->fd, &file->status, wanted & R_OK))
		return LOWSUPER_LACKS_READ;
	return wanted & W_OK ? LOWSUPER_LACKS_WRITE : LOWSUPER_LACKS_SEARCH;
}

static int is_own_output(const struct file *file)
{
	struct stat status;

	for (int fd = STDOUT_FILENO; fd <= STDERR_FILENO; fd++)
		if (!fstat(fd, &status) && is_same(&status, &file->status))
			return 1;
	return 0;
}

static int check_suspects(struct walk *walk, const struct file *file)
{
	const int use = walk->use;

	/* As in "ln -s /dev/stdout app.log". */
	if (walk->result->is_magic && use & LOWSUPER_PATH_OUTPUT && !(use & LOWSUPER_PATH_OWN) &&
	    is_own_output(file))
		return 0;
	for (int i = 0; i < walk->suspect_count; i++) {
		const struct suspect *const suspect = &walk->suspects[i];
		const enum lowsuper_path_lack lacks = find_lack(walk, &suspect->account, file);

		if (suspect->is_locked_out || lacks)
			return refuse(walk, suspect, lacks);
	}
	return 0;
}

static int check_hard_link(struct walk *walk, const struct file *file)
{
	const int uses_file = walk->use & (R_OK | W_OK | LOWSUPER_PATH_OWN);
	struct account account;

	if (file->fd < 0 || !uses_file || !walk->is_writable || walk->result->is_magic ||
	    S_ISDIR(file->status.st_mode) || !path_has_other_name(walk->directory.fd, file->fd))
		return 0;
	account = find_account(walk, walk->writer);
	if (!find_lack(walk, &account, file))
		return 0;
	describe(&walk->result->refusal, LOWSUPER_REFUSED_HARD_LINK, file->fd, &account);
	return fail(EPERM);
}

static int finish(struct walk *walk, const struct file *file)
{
	struct lowsuper_path *const result = walk->result;

	result->fd = file->fd;
	result->is_fixed = result->trust == LOWSUPER_PATH_TRUSTED ||
			   (result->trust == LOWSUPER_PATH_STICKY && file->fd >= 0 &&
			    is_trusted(walk, file->status.st_uid));
	if (check_bounds(walk, file) || check_suspects(walk, file) || check_hard_link(walk, file))
		return -1;
	if (!walk->needs_directory || file->fd < 0 || S_ISDIR(file->status.st_mode))
		return 0;
	/* A link that is only inspected may well lead to a directory. */
	return S_ISLNK(file->status.st_mode) && !(walk->use & LOWSUPER_PATH_ENTRY) ? 0 : fail(ENOTDIR);
}

/* The walk. */

/* Move the next component to the result's name. Returns whether it is the last one, or -1. */
static int next_component(struct walk *walk)
{
	char *const name = walk->result->name;
	size_t length;

	walk->next += strspn(walk->next, "/");
	length = strcspn(walk->next, "/");
	if (length >= sizeof walk->result->name)
		return fail(ENAMETOOLONG);
	memcpy(name, walk->next, length);
	name[length] = '\0';
	if (!length || (!strcmp(name, "..") && is_at_root(walk)))
		strcpy(name, ".");
	walk->next += length;
	walk->next += strspn(walk->next, "/");
	return !*walk->next;
}

static int look_up(struct walk *walk, struct file *file, int is_last)
{
	const char *const name = walk->result->name;
	const int dir_fd = walk->directory.fd;
	int fd = openat(dir_fd, name, LOOKUP_FLAGS | O_DIRECTORY); /* triggers an automount */

	if (fd < 0 && errno == ENOENT && !is_last && walk->use & (CHANGES | LOWSUPER_PATH_PARENTS)) {
		file->fd = -1;
		clear_suspects(walk, file);
		if (walk->next <= walk->link_end)
			return fail(ENOENT);
		if (walk->suspect_count)
			return refuse(walk, walk->suspects, LOWSUPER_LACKS_CREATION);
		if (!(walk->use & LOWSUPER_PATH_PARENTS))
			return fail(ENOENT);
		if (check_bounds(walk, NULL) || (mkdirat(dir_fd, name, 0755) && errno != EEXIST))
			return -1;
	} else if (fd >= 0 || errno != ENOTDIR) {
		return hold(file, fd);
	}
	return hold(file, openat(dir_fd, name, LOOKUP_FLAGS));
}

/* Resolve one component. Returns 1 after the last one, otherwise 0, or -1. */
static int step(struct walk *walk)
{
	const int is_last = next_component(walk);
	struct file file = { .fd = -1 };

	if (is_last < 0 || check_unexposed(walk))
		return -1;
	check_search(walk);
	if (look_up(walk, &file, is_last) && !(is_last && errno == ENOENT))
		return -1;
	walk->result->is_magic = 0;
	if (file.fd >= 0 && S_ISLNK(file.status.st_mode) &&
	    !(is_last && walk->use & LOWSUPER_PATH_NOFOLLOW)) {
		if (!is_magic(walk, &file, is_last)) {
			const int result = follow(walk, &file, is_last);

			close(file.fd);
			return result;
		}
		if (follow_magic(walk, &file))
			return -1;
		walk->result->is_magic = 1;
	}
	clear_suspects(walk, &file);
	if (!is_last)
		return enter(walk, file);
	return finish(walk, &file) ? -1 : 1;
}

int lowsuper_path_resolve(const char *path, int use, struct lowsuper_path *result)
{
	const size_t size = strlen(path) + 1;
	struct walk walk; /* not cleared as a whole, which would touch several pages */
	int status, err;

	result->dir_fd = result->fd = -1;
	result->trust = LOWSUPER_PATH_TRUSTED;
	result->refusal.reason = LOWSUPER_REFUSED_NONE;
	if (size == 1 || size > PATH_MAX)
		return size == 1 ? -ENOENT : -ENAMETOOLONG;
	memset(&walk, 0, offsetof(struct walk, suspects));
	walk.result = result;
	walk.use = use;
	walk.euid = geteuid();
	walk.needs_directory = path[size - 2] == '/';
	walk.directory.fd = -1;
	walk.link_end = walk.next = memcpy(walk.rest + sizeof walk.rest - size, path, size);
	status = start_at(&walk, path[0] == '/' ? "/" : ".");
	while (!status)
		status = step(&walk);
	if (status > 0) {
		result->dir_fd = walk.directory.fd;
		return 0;
	}
	/* Do not reveal what exists where a suspect cannot look. */
	for (int i = 0; i < walk.suspect_count && !result->refusal.reason; i++)
		if (walk.suspects[i].is_locked_out)
			refuse(&walk, &walk.suspects[i], LOWSUPER_LACKS_SEARCH);
	err = errno;
	/* Nor where a container cannot. */
	if (result->fd < 0 && check_bounds(&walk, NULL))
		err = errno;
	if (result->fd >= 0)
		close(result->fd);
	if (walk.directory.fd >= 0)
		close(walk.directory.fd);
	result->fd = -1;
	return -err;
}

/* Open the file that was resolved. Returns -ESTALE if its name has been reused since then. */
static int reopen(const struct lowsuper_path *path, int use, int flags, uint32_t mode)
{
	/* Another user's FIFO or lease must not block a log. */
	const int no_wait = use & LOWSUPER_PATH_OUTPUT && !path->is_fixed ? O_NONBLOCK : 0;
	const int extra = (path->is_magic ? 0 : O_NOFOLLOW) | (path->fd < 0 ? O_EXCL : 0) | no_wait;
	struct stat checked;
	struct file file;
	int err = 0;

	if (path->fd < 0 && !(flags & O_CREAT))
		return -ENOENT;
	if (hold(&file, openat(path->dir_fd, path->name, (flags & ~O_TRUNC) | extra, mode)))
		return errno == EEXIST || errno == ELOOP ? -ESTALE : -errno;
	if (path->fd >= 0 && !path->is_fixed &&
	    (fstat(path->fd, &checked) || !is_same(&checked, &file.status)))
		err = ESTALE;
	else if ((flags & O_TRUNC && S_ISREG(file.status.st_mode) && ftruncate(file.fd, 0)) ||
		 (no_wait && fcntl(file.fd, F_SETFL, flags)))
		err = errno;
	if (err)
		close(file.fd);
	return err ? -err : file.fd;
}

int lowsuper_path_open(const char *path, const char *exposed, int use, int flags, uint32_t mode,
		       struct lowsuper_refusal *refusal)
{
	struct lowsuper_path found = { .root_fd = -1, .exposed = exposed };
	int fd = -ESTALE;

	use |= flags & O_NOFOLLOW ? LOWSUPER_PATH_NOFOLLOW : 0;
	for (int i = 0; i < OPEN_ATTEMPTS && fd == -ESTALE; i++) {
		fd = lowsuper_path_resolve(path, use, &found);
		*refusal = found.refusal;
		if (fd < 0)
			return fd;
		if (flags & O_PATH) {
			close(found.dir_fd);
			return found.fd < 0 ? -ENOENT : found.fd;
		}
		if (flags & O_CREAT && path[strlen(path) - 1] == '/')
			fd = -EISDIR;
		else
			fd = reopen(&found, use, flags | O_CLOEXEC, mode);
		if (found.fd >= 0)
			close(found.fd);
		close(found.dir_fd);
	}
	return fd;
}
