"""Access to smart daemons' cgroups that a previous master created in another subtree.

Imported only when a pidfile record refers to such a cgroup.
"""

from __future__ import annotations

import os

from lowsuper.cgroup.leaf import LeafCgroup
from lowsuper.cgroup.paths import READ_DIRECTORY, find_leaf, find_mount, is_private
from lowsuper.cgroup.tree import remove_instance
from lowsuper.linux.locks import try_lock_idle
from lowsuper.linux.native import move_high


def open_leaf(path: str) -> LeafCgroup | None:
    """Open a smart daemon's cgroup by absolute path; return None if missing or untrusted.

    The previous master may have run in a different cgroup. The caller closes or releases the
    result; releasing it also removes that master's empty directories.
    """
    mount = find_mount()
    found = find_leaf(path)
    if mount is None or found is None or found[0] != path or found[1].kind != "smart":
        return None
    is_normalized = not any(part in ("", ".", "..") for part in path.split("/")[1:])
    if not is_normalized or not path.startswith(mount[0].rstrip("/") + "/"):
        return None
    parent, _, name = path.rpartition("/")
    parent_fd = directory_fd = -1
    is_valid = False
    try:
        parent_fd = os.open(parent, READ_DIRECTORY)
        directory_fd = os.open(name, READ_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
        # Another file system could be mounted inside the cgroup hierarchy.
        is_valid = os.fstat(directory_fd).st_dev == os.stat(mount[0]).st_dev
        is_valid = is_valid and is_private(directory_fd)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        is_valid = False
    finally:
        if not is_valid:
            for fd in (parent_fd, directory_fd):
                if fd >= 0:
                    os.close(fd)
    if not is_valid:
        return None
    return LeafCgroup(
        path, move_high(directory_fd), move_high(parent_fd), on_removed=_remove_parents
    )


def _remove_parents(leaf: str) -> None:
    """Remove the empty instance directories above a leaf unless a master has locked them."""
    path = leaf.rpartition("/")[0].rpartition("/")[0]
    parent, _, name = path.rpartition("/")
    fds: list[int] = []
    try:
        fds.append(os.open(parent, READ_DIRECTORY))
        fds.append(os.open(name, READ_DIRECTORY | os.O_NOFOLLOW, dir_fd=fds[0]))
        try_lock_idle(fds[1])
        remove_instance(name, fds[1], fds[0])
    except FileNotFoundError, PermissionError, BlockingIOError:
        pass  # already removed, owned by another user, or in use
    finally:
        for fd in reversed(fds):
            os.close(fd)
