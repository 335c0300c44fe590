"""Decide whether a jailed master may learn the users that were added after its start."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from lowsuper.linux import passwd
from lowsuper.process.namespaces import resolve_links
lazy from lowsuper.core.spec.jail import JailSpec

_OTHER_WRITERS = stat.S_IWGRP | stat.S_IWOTH  # with an ACL, the group's bits are its mask


def learn_users(jail: JailSpec | None) -> None:
    """Read the jail's passwd and group files again, unless a daemon could have changed them.

    That daemon could otherwise choose the user of `exec --user` or of a new daemon. The users of an
    image never change, and only root can switch to a new one.
    """
    if jail is None or jail.image is not None or os.geteuid() != 0:
        return
    with suppress(OSError):  # the users that are known remain
        if are_files_root_only():
            passwd.learn_files()


def are_files_root_only() -> bool:
    """Return whether only root can have chosen the contents of the passwd and group files."""
    try:
        return _is_root_only("/etc/passwd") and _is_root_only("/etc/group")
    except OSError:
        return False


def _is_root_only(path: str) -> bool:
    """Return whether only root can modify, replace or create a file.

    Unlike `linux.paths.safepath`, this trusts no private group, because these files define them.
    """
    visited = ["/"]

    def visit(each: str) -> str:
        visited.append(each)
        return each

    resolve_links(path, visit)
    for each in visited:
        try:
            status = os.lstat(each)
        except FileNotFoundError:
            return not os.stat(os.path.dirname(each)).st_mode & _OTHER_WRITERS
        mode = status.st_mode
        # In a sticky directory, such as the root of a tmpfs, nobody can replace root's entries.
        ignores_mode = stat.S_ISLNK(mode) or (stat.S_ISDIR(mode) and mode & stat.S_ISVTX)
        if status.st_uid != 0 or (mode & _OTHER_WRITERS and not ignores_mode):
            return False
    return True
