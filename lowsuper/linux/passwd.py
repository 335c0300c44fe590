"""User and group lookups, through NSS on the host or from a jail's own files.

NSS must not be used in a jail: names refer to the jail's users, and glibc could be tricked into
loading a library from the jail into the privileged master. `use_files` switches the whole process
to a parsed copy of the jail's passwd and group files.

NSS can block on the network indefinitely. Lookups are therefore made while the configuration is
loaded, before the event loop starts or in a worker. `start_caching` records the results, and
`load_cache` installs them in the master.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
lazy import grp
lazy import pwd
lazy from typing import Any

from lowsuper.core.base.record import Record
from lowsuper.linux import native
from lowsuper.linux.files import closing_fd

type LookupCache = dict[tuple[object, ...], Any]
type Signature = tuple[tuple[int, ...], ...]

_MAX_FILE_SIZE = 1 << 22


class User(Record):
    """A passwd entry, with the same field names as in the `pwd` module."""

    wire_name = "User"

    pw_name: str
    pw_uid: int
    pw_gid: int
    pw_dir: str
    pw_shell: str = ""  # "": /bin/sh, see passwd(5)


class UserDatabase:
    """Users and groups parsed from the contents of passwd and group files."""

    def __init__(self, passwd: str, group: str) -> None:
        """Parse passwd(5) and group(5) text, skipping malformed lines."""
        self.users: list[User] = []
        self.groups: dict[str, tuple[int, tuple[str, ...]]] = {}
        for fields in _split_entries(passwd):
            if len(fields) >= 6 and _is_valid_id(fields[2]) and _is_valid_id(fields[3]):
                ids = int(fields[2]), int(fields[3])
                shell = fields[6] if len(fields) > 6 else ""
                self.users.append(User(fields[0], *ids, fields[5], shell))
        for fields in _split_entries(group):
            if len(fields) >= 3 and _is_valid_id(fields[2]):
                gid, earlier = self.groups.get(fields[0], (int(fields[2]), ()))
                names = fields[3].split(",") if len(fields) > 3 else []
                if gid == int(fields[2]):  # see MAX_MEMBERS_PER_GROUP in login.defs(5)
                    self.groups[fields[0]] = gid, (*earlier, *filter(None, map(str.lstrip, names)))

    def groups_of(self, name: str, gid: int) -> list[int]:
        """Return the groups of a user, `gid` first, as getgrouplist(3) does."""
        found = [number for number, members in self.groups.values() if name in members]
        return list(dict.fromkeys((gid, *found)))

    def keep_deleted(self, earlier: UserDatabase) -> None:
        """Add the users and groups that have been deleted, since a daemon may still name them.

        A user that still exists gets no membership back.
        """
        names = {user.pw_name for user in self.users}
        self.users = list(dict.fromkeys((*self.users, *earlier.users)))
        for name, (gid, members) in earlier.groups.items():
            number, current = self.groups.get(name, (gid, ()))
            deleted = (each for each in members if each not in names and each not in current)
            self.groups[name] = number, (*current, *deleted)


_files: UserDatabase | None = None  # set when this process is in a jail
_files_signature: Signature = ()


def use_files(files: UserDatabase | None) -> None:
    """Use `files` for all further lookups, or NSS if it is None."""
    global _files, _files_signature  # a jail applies to the whole process
    _files, _files_signature = files, () if files is None else sign_files()


_cache: LookupCache = {}
_is_caching = False  # whether new lookup results are cached


def start_caching() -> LookupCache:
    """Clear the cache, start recording lookup results and return the new cache."""
    global _cache, _is_caching  # noqa: PLW0603  # the cache is process-wide
    _cache = {("sign_files",): sign_files()}
    _is_caching = True
    return _cache


def sign_files() -> Signature:
    """Return a value that changes whenever /etc/passwd or /etc/group does."""
    signature = []
    for path in ("/etc/passwd", "/etc/group"):
        with suppress(OSError):
            status = os.stat(path)
            signature.append((status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns))
    return tuple(signature)


def loaded_signature() -> Signature:
    """Return what `sign_files` returned when the cached users were read."""
    return _cache.get(("sign_files",), ()) if _files is None else _files_signature


def is_jail_outdated() -> bool:
    """Return whether this process is in a jail whose files have changed since its start."""
    return _files is not None and sign_files() != _files_signature


def forget() -> None:
    """Let later lookups see the current users and groups. They may block, so use a worker."""
    start_caching()
    if _files is not None:
        use_files(read_files("/"))


def learn_files() -> None:
    """In a jail, let lookups find what its files now define. Whatever was known stays known.

    `loaded_signature` remains, so the next start still notices the change and any deletion.
    """
    global _files  # noqa: PLW0603  # a jail applies to the whole process
    if _files is not None and sign_files() != _files_signature:
        files = read_files("/")
        files.keep_deleted(_files)
        _files = files


def load_cache(results: LookupCache) -> None:
    """Add results to the cache and stop recording; other lookups then always query NSS."""
    global _is_caching  # noqa: PLW0603  # the cache is process-wide
    _cache.update(results)
    _is_caching = False


def save_state() -> tuple[tuple[Any, ...], ...]:
    """Return the cached lookups, to be passed to `resume` after a re-exec."""
    return tuple([(*query, result) for query, result in _cache.items()])


def resume(cached: tuple[tuple[Any, ...], ...]) -> None:
    """Restore the lookup cache after a re-exec."""
    for *query, result in cached:
        _cache[tuple(query)] = result


def _cached_lookup[T](key: str, look_up: Callable[..., T], *arguments: object) -> T:
    """Run a lookup through the cache. `key` is part of the re-exec state and must not change."""
    query = (key, *arguments)
    if query in _cache:
        cached: T = _cache[query]
        return cached
    found = look_up(*arguments)
    if _is_caching:
        _cache[query] = found
    return found


def read_files(root: str, users: str = "etc/passwd", groups: str = "etc/group") -> UserDatabase:
    """Read the users and groups under a root directory; missing files count as empty.

    Symbolic links are resolved inside that root.
    """
    with closing_fd(os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as root_fd:
        return UserDatabase(_read(root_fd, users), _read(root_fd, groups))


def _read(root_fd: int, path: str) -> str:
    """Read a regular file under a root directory; return "" if missing or too large."""
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    try:
        fd = native.openat2(root_fd, path, flags, resolve=native.WITHIN_ROOT)
    except OSError:
        return ""
    with closing_fd(fd):
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode) or status.st_size > _MAX_FILE_SIZE:
            return ""
        pieces = []
        while piece := os.read(fd, 1 << 16):
            pieces.append(piece)
        return b"".join(pieces).decode("utf-8", "surrogateescape")


def _split_entries(text: str) -> list[list[str]]:
    """Return the fields of each line that is not a comment."""
    lines = (line.lstrip().removesuffix("\r") for line in text.split("\n"))
    return [line.split(":") for line in lines if not line.startswith("#")]


def _is_valid_id(text: str) -> bool:
    """Return whether a string is a valid UID or GID. 0xFFFFFFFF is reserved."""
    return text.isascii() and text.isdigit() and len(text) <= 10 and int(text) < 0xFFFFFFFF


def find_user(name: str) -> User | None:
    """Look up a user by name; return None if unknown."""
    if _files is not None:
        return next((user for user in _files.users if user.pw_name == name), None)
    return _cached_lookup("_find_user", _find_user, name)


def find_user_by_uid(uid: int) -> User | None:
    """Look up a user by UID; return None if unknown."""
    if _files is not None:
        return next((user for user in _files.users if user.pw_uid == uid), None)
    return _cached_lookup("_find_user_by_number", _find_user, uid)


def _find_user(user: str | int) -> User | None:
    try:
        entry = pwd.getpwnam(user) if isinstance(user, str) else pwd.getpwuid(user)
    except KeyError, ValueError:
        return None
    return User(entry.pw_name, entry.pw_uid, entry.pw_gid, entry.pw_dir, entry.pw_shell)


def find_group(name: str) -> int | None:
    """Return the GID for a group name, or None if unknown."""
    if _files is not None:
        found = _files.groups.get(name)
        return None if found is None else found[0]
    return _cached_lookup("_find_group", _find_group, name)


def _find_group(name: str) -> int | None:
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError, ValueError:
        return None


def list_users() -> list[str]:
    """Return the names of all users."""
    if _files is not None:
        return [user.pw_name for user in _files.users]
    return [entry.pw_name for entry in pwd.getpwall()]


def list_groups() -> list[str]:
    """Return the names of all groups."""
    if _files is not None:
        return list(_files.groups)
    return [entry.gr_name for entry in grp.getgrall()]


def list_groups_of(name: str, gid: int) -> Sequence[int]:
    """Return the GIDs of a user's groups, including the primary group `gid`."""
    if _files is not None:
        return _files.groups_of(name, gid)
    return _cached_lookup("_list_groups_of", _list_groups_of, name, gid)


def _list_groups_of(name: str, gid: int) -> tuple[int, ...]:
    return tuple(os.getgrouplist(name, gid))
