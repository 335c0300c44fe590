"""Find the users who can make a path name another file.

`pathpolicy` knows only whether a user other than root can. Comparing two paths that both belong to
a deploying user needs to know who.
"""

from __future__ import annotations

import os
import stat
import struct
from collections.abc import Collection
from contextlib import ExitStack, suppress

from lowsuper.core.base.record import Record
from lowsuper.linux.paths.safepath import (
    PATH_FLAGS,
    absolute_path,
    describe_fd,
    has_writers_besides,
)
from lowsuper.linux.paths.walk import MAX_LINKS

EVERYONE = -1  # in place of a group
# See acl(5) and linux/posix_acl_xattr.h.
_ACL_HEADER_SIZE = 4
_ACL_USER = 2
_ACL_OWNING_GROUP = 4
_ACL_GROUP = 8


class AclEntry(Record):
    """What an ACL grants to one user or group, before its mask applies."""

    name: str  # as setfacl(1) writes it, without the permissions
    id: int
    may_write: bool
    is_user: bool = False


class Lookup(Record):
    """The search for one name in a directory, and who can change its result."""

    directory: str
    users: frozenset[int]
    groups: frozenset[int]
    link_creator: int | None = None  # the owner of a symbolic link, if that user can have made it
    is_read_only: bool = False  # at least through this mount


class Route(Record):
    """All lookups of a path, including those in the targets of its links."""

    lookups: tuple[Lookup, ...]
    file: os.stat_result | None  # None: the path leads nowhere


def trace(path: str, trusted: Collection[int] = ()) -> Route:
    """Resolve a path by descriptors. The private groups of `trusted` users count as nobody."""
    lookups = []
    links = 0
    with ExitStack() as stack, suppress(OSError):
        names = ["/", *absolute_path(path).split("/")]  # the working directory may be missing
        dir_fd = os.open("/", PATH_FLAGS)
        stack.callback(os.close, dir_fd)  # `enter_context` imports `inspect`
        while names and links <= MAX_LINKS:
            name = names.pop(0) or "."
            try:
                fd = _open_entry(dir_fd, name)
                stack.callback(os.close, fd)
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
    users, groups = list_writers(dir_fd, directory, trusted)
    creator = None
    if entry is not None:
        if stat.S_ISLNK(entry.st_mode) and (groups or entry.st_uid in users):
            creator = entry.st_uid
        if directory.st_mode & stat.S_ISVTX and (groups or len(users) > 1):
            users = {directory.st_uid, entry.st_uid}
            groups = set()
    path = describe_fd(dir_fd)
    return Lookup(path, frozenset(users), frozenset(groups), creator, _is_read_only(dir_fd))


def _is_read_only(fd: int) -> bool:
    with suppress(OSError):  # a share may lack statfs(2)
        return bool(os.fstatvfs(fd).f_flag & os.ST_RDONLY)
    return False


def list_writers(
    fd: int, status: os.stat_result, trusted: Collection[int]
) -> tuple[set[int], set[int]]:
    """Return the users and the groups that can write to a file or directory."""
    users = {status.st_uid}
    # Our own user is not exempt: a master that has dropped root must judge as its next start will.
    if not has_writers_besides(fd, status, trusted):
        return users, set()
    if status.st_mode & stat.S_IWOTH:
        return users, {EVERYONE}
    acl = read_acl(fd)
    if not acl:
        return users, {status.st_gid}
    groups = set[int]()
    for each in acl:
        if each.may_write:
            (users if each.is_user else groups).add(each.id)
    return users, groups


def read_acl(fd: int) -> list[AclEntry]:
    """Return the entries for groups and named users, or nothing if the file has no ACL."""
    try:
        acl = os.getxattr(f"/proc/self/fd/{fd}", "system.posix_acl_access")
    except OSError:
        return []
    entries = []
    for tag, permissions, number in struct.iter_unpack("<HHI", acl[_ACL_HEADER_SIZE:]):
        may_write = bool(permissions & os.W_OK)
        if tag == _ACL_OWNING_GROUP:
            entries.append(AclEntry("g:", os.fstat(fd).st_gid, may_write))
        elif tag == _ACL_GROUP:
            entries.append(AclEntry(f"g:{number}", number, may_write))
        elif tag == _ACL_USER:
            entries.append(AclEntry(f"u:{number}", number, may_write, is_user=True))
    return entries
