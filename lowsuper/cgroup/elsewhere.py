"""Cgroups of smart daemons that an earlier master has made in another place than ours.

Loaded when a record names one.
"""

from __future__ import annotations

import os
from fcntl import LOCK_EX, LOCK_NB, flock

from lowsuper.cgroup.leaf import Leaf
from lowsuper.cgroup.paths import DIRECTORY, find_leaf, find_mount, is_private
from lowsuper.cgroup.tree import remove_instance
from lowsuper.linux.native import move_high


def open_leaf(path: str) -> Leaf | None:
    """Return the leaf of a smart daemon wherever it is; None: it is not there, or not ours.

    An earlier master may have been started in another cgroup. The caller's to close or release;
    its release takes the empty directories of that master away, too.

    Args:
        path: absolute, as `Leaf.path` was.
    """
    mount = find_mount()
    found = find_leaf(path)
    if mount is None or found is None or found[0] != path or found[1].kind != "smart":
        return None
    is_plain = not any(part in ("", ".", "..") for part in path.split("/")[1:])
    if not is_plain or not path.startswith(mount[0].rstrip("/") + "/"):
        return None
    parent, _, name = path.rpartition("/")
    parent_fd = directory_fd = -1
    is_right = False
    try:
        parent_fd = os.open(parent, DIRECTORY)
        directory_fd = os.open(name, DIRECTORY | os.O_NOFOLLOW, dir_fd=parent_fd)
        # Another file system could be mounted on a directory below.
        is_right = os.fstat(directory_fd).st_dev == os.stat(mount[0]).st_dev
        is_right = is_right and is_private(directory_fd)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        is_right = False
    finally:
        if not is_right:
            for fd in (parent_fd, directory_fd):
                if fd >= 0:
                    os.close(fd)
    if not is_right:
        return None
    return Leaf(path, move_high(directory_fd), move_high(parent_fd), tidy=_remove_above)


def _remove_above(leaf: str) -> None:
    """Remove the empty directories above a leaf of another place, unless a master uses them."""
    path = leaf.rpartition("/")[0].rpartition("/")[0]
    parent, _, name = path.rpartition("/")
    fds: list[int] = []
    try:
        fds.append(os.open(parent, DIRECTORY))
        fds.append(os.open(name, DIRECTORY | os.O_NOFOLLOW, dir_fd=fds[0]))
        flock(fds[1], LOCK_EX | LOCK_NB)
        remove_instance(name, fds[1], fds[0])
    except (FileNotFoundError, PermissionError, BlockingIOError):
        pass  # it is gone, not ours, or in use
    finally:
        for fd in reversed(fds):
            os.close(fd)
