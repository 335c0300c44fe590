"""Find the users who can make a path name another file.

`pathpolicy` knows only whether a user other than root can. Comparing two paths that both belong to
a deploying user needs to know who.
"""

from __future__ import annotations

import os
import stat
from contextlib import ExitStack, suppress

from lowsuper.core.base.record import Record
from lowsuper.linux.files import MAX_LINKS, closing_fd
from lowsuper.linux.safepath import PATH_FLAGS, absolute_path, describe_fd, has_other_writers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection

# These stand in for a group.
EVERYONE = -1
ACL = -2


class Lookup(Record):
    """The search for one name in a directory, and who can change its result."""

    directory: str
    users: frozenset[int]
    group: int | None
    link_creator: int | None = None  # the owner of a symbolic link, if that user can have made it
    is_read_only: bool = False  # at least through this mount


class Route(Record):
    """All lookups of a path, including those in the targets of its links."""

    lookups: tuple[Lookup, ...]
    file: os.stat_result | None  # None: the path leads nowhere


def trace(path: str, trusted: Collection[int] = ()) -> Route:
    """Resolve a path by descriptors. The private groups of `trusted` users count as nobody."""
    lookups = []
    names = ["/", *absolute_path(path).split("/")]
    links = 0
    with ExitStack() as stack, suppress(OSError):
        dir_fd = stack.enter_context(closing_fd(os.open("/", PATH_FLAGS)))
        while names and links <= MAX_LINKS:
            name = names.pop(0) or "."
            try:
                fd = stack.enter_context(closing_fd(_open_entry(dir_fd, name)))
            except FileNotFoundError:
                lookups.append(_describe(dir_fd, None, trusted))
                break
            entry = os.fstat(fd)
            if name not in ("/", ".", ".."):
                lookups.append(_describe(dir_fd, entry, trusted))
            if stat.S_ISLNK(entry.st_mode):
                target = os.readlink("", dir_fd=fd)
                names[:0] = ["/" if target.startswith("/") else ".", *target.split("/")]
                links += 1
            elif names:
                dir_fd = fd
            else:
                return Route(tuple(lookups), entry)
    return Route(tuple(lookups), None)


def _open_entry(dir_fd: int, name: str) -> int:
    """Open a link itself, unless it is in /proc, where its text need not be a path."""
    with suppress(FileNotFoundError):  # /proc may be missing
        if os.fstat(dir_fd).st_dev == os.stat("/proc/self").st_dev:
            return os.open(name, PATH_FLAGS & ~os.O_NOFOLLOW, dir_fd=dir_fd)
    return os.open(name, PATH_FLAGS, dir_fd=dir_fd)


def _describe(dir_fd: int, entry: os.stat_result | None, trusted: Collection[int]) -> Lookup:
    directory = os.fstat(dir_fd)
    users = {directory.st_uid}
    group = _find_group(dir_fd, directory, trusted)
    creator = None
    if entry is not None:
        if stat.S_ISLNK(entry.st_mode) and (group is not None or entry.st_uid in users):
            creator = entry.st_uid
        if group is not None and directory.st_mode & stat.S_ISVTX:
            users.add(entry.st_uid)
            group = None
    return Lookup(describe_fd(dir_fd), frozenset(users), group, creator, _is_read_only(dir_fd))


def _is_read_only(fd: int) -> bool:
    with suppress(OSError):  # a share may lack statfs(2)
        return bool(os.fstatvfs(fd).f_flag & os.ST_RDONLY)
    return False


def _find_group(fd: int, status: os.stat_result, trusted: Collection[int]) -> int | None:
    """Return the group that can write to a directory besides its owner, if there is one."""
    if not all(has_other_writers(fd, status, uid) for uid in (0, *trusted)):
        return None
    if status.st_mode & stat.S_IWOTH:
        return EVERYONE
    with suppress(OSError):
        os.getxattr(f"/proc/self/fd/{fd}", "system.posix_acl_access")
        return ACL  # the group's bits are then its mask; see acl(5)
    return status.st_gid
