"""Change the owner of root's socket file without changing who can connect to it."""

from __future__ import annotations

import os
import struct
from collections.abc import Container
from stat import S_IWGRP, S_IWOTH

# See acl(5) and linux/posix_acl_xattr.h.
_ACL = "system.posix_acl_access"
_ACL_VERSION = 2
_ACL_OWNER = 1
_ACL_USER = 2
_ACL_OWNING_GROUP = 4
_ACL_MASK = 16
_ACL_OTHER = 32


def give_to_client(fd: int, uid: int, groups: Container[int]) -> None:
    """Give root's socket file to a user, provided that this user can already connect to it.

    Raises:
        OSError: The file remains root's.
    """
    path = f"/proc/self/fd/{fd}"
    status = os.fstat(fd)
    if status.st_uid != 0 or not status.st_mode & S_IWGRP:
        return
    if not status.st_mode & S_IWOTH:
        # With an ACL, the mode does not tell what the group may do.
        if status.st_gid not in groups or _ACL in os.listxattr(path):
            return
        # Root without CAP_DAC_OVERRIDE has connected as the owner so far.
        os.setxattr(path, _ACL, _build_acl_for_root(status.st_mode))
    os.chown(path, uid, -1)


def _build_acl_for_root(mode: int) -> bytes:
    """Return an ACL that equals a mode, and also grants the owner's permissions to UID 0."""
    owner = mode >> 6 & 0o7
    group = mode >> 3 & 0o7
    permissions = {
        _ACL_OWNER: owner,
        _ACL_USER: owner,
        _ACL_OWNING_GROUP: group,
        _ACL_MASK: group,
        _ACL_OTHER: mode & 0o7,
    }
    entries = [struct.pack("<HHI", tag, bits, 0) for tag, bits in permissions.items()]
    return struct.pack("<I", _ACL_VERSION) + b"".join(entries)
