"""Identify the process that holds a file lock."""

from __future__ import annotations

import os

from lowsuper.linux import proc


def find_lock_holder(fd: int) -> int:
    """Return the pid of the process that holds a flock on an open file, or 0. See proc_locks(5)."""
    status = os.fstat(fd)
    device = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}"
    text = proc.read_file("/proc/locks")
    holder = 0
    for line in text.splitlines():
        fields = line.split()
        # Format: "1: FLOCK ADVISORY WRITE PID MAJOR:MINOR:INODE 0 EOF"; waiters have "1: -> ...".
        if fields[1] != "FLOCK" or fields[5].rpartition(":")[2] != str(status.st_ino):
            continue
        holder = max(0, int(fields[4]))
        # On btrfs and overlayfs the device can differ from the one that stat(2) reports.
        if fields[5].startswith(f"{device}:"):
            break
    return holder
