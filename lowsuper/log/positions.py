"""Name a place in a daemon's output, in a way that survives the rotation of its log."""

from __future__ import annotations

import sys

# A fixture of pytest may have replaced the attributes of `os`.
from os import fstat, getxattr

type Position = tuple[str, int]
"""The ID of a file or ring buffer, and an offset in the bytes that were written to it."""

START_ATTRIBUTE = "user.lowsuper.start"


def find_start(fd: int) -> int | None:
    """Return how many bytes the earlier files of a log had, if the logger could record that."""
    try:
        return int.from_bytes(getxattr(fd, START_ATTRIBUTE), sys.byteorder)
    except OSError:
        return None


def identify(fd: int, ring_offset: int = 0) -> str:
    """Return the ID of a file or ring buffer. A new log often gets a deleted backup's inode."""
    status = fstat(fd)
    return f"{status.st_dev}:{status.st_ino}:{find_start(fd) or ring_offset}"
