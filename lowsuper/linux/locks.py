"""Lock files and directories without depending on other users, and identify lock holders.

Any user who can open a file can flock(2) it, so a lock file must not be readable by others. Where
that is impossible, `lock_shared` and `try_lock` disregard the locks of everyone but root, the
file's owner and our own user. If such a lock is in the way, they leave a mark in place of a flock:
a read lock of fcntl(2), which nobody can prevent on a directory. Both belong to the open file.

A cleanup can always be left undone, so `try_lock_idle` yields to every lock.
"""

from __future__ import annotations

import os
from contextlib import suppress
from errno import EAGAIN
from fcntl import (
    F_OFD_GETLK,
    F_OFD_SETLK,
    F_RDLCK,
    F_UNLCK,
    F_WRLCK,
    LOCK_EX,
    LOCK_NB,
    LOCK_SH,
    fcntl,
    flock,
)
from struct import Struct
from time import sleep

from lowsuper.linux import proc

SHARED_ATTEMPTS = 10
RETRY_DELAY = 0.01  # seconds
_FLOCK = Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid


class LockedError(BlockingIOError):
    """A trusted process holds the lock."""

    def __init__(self, pid: int) -> None:
        """Store the PID of the process that acquired the lock, or 0 if it is unknown."""
        super().__init__(EAGAIN, os.strerror(EAGAIN))
        self.pid = pid


def lock_shared(fd: int) -> None:
    """Keep `try_lock` from succeeding. Its current holder, if any, gets a moment to finish.

    Raises:
        OSError: The file system does not support locks.
    """
    for _ in range(SHARED_ATTEMPTS):
        if _try_flock(fd, LOCK_SH):
            return
        _mark(fd)
        sleep(RETRY_DELAY)


def try_lock(fd: int) -> None:
    """Lock a file exclusively. The caller closes `fd` after a failure.

    Raises:
        LockedError: A trusted process holds the lock.
        OSError: The file system does not support locks.
    """
    status = os.fstat(fd)
    if _try_flock(fd, LOCK_EX):
        if not _is_marked(fd):
            return
    elif status.st_mode & 0o066 and find_lock_holder(fd):  # 0: in an outer PID namespace
        _mark(fd)  # before the search, so that at least one of two contenders sees the other
    else:
        raise LockedError(find_lock_holder(fd))
    locker = find_lock_holder(fd)
    users = (0, status.st_uid, os.geteuid())
    holders = [
        pid for pid in proc.list_pids() if _holds_lock(pid, users, fd, is_locker=pid == locker)
    ]
    if holders:
        raise LockedError(locker if locker in holders else 0)


def try_lock_idle(fd: int) -> None:
    """Lock a file exclusively, unless anyone at all holds a lock on it. Raises as `try_lock`."""
    if not _try_flock(fd, LOCK_EX) or _is_marked(fd):
        raise LockedError(0)


def _try_flock(fd: int, operation: int) -> bool:
    try:
        flock(fd, operation | LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _mark(fd: int) -> None:
    with suppress(BlockingIOError):  # only by a user who can write to the file
        fcntl(fd, F_OFD_SETLK, _FLOCK.pack(F_RDLCK, 0, 0, 0, 0))


def _is_marked(fd: int) -> bool:
    kind: int = _FLOCK.unpack(fcntl(fd, F_OFD_GETLK, _FLOCK.pack(F_WRLCK, 0, 0, 0, 0)))[0]
    return kind != F_UNLCK


def _holds_lock(pid: int, users: tuple[int, ...], fd: int, *, is_locker: bool) -> bool:
    """Return whether a process of one of `users` holds a lock on our file, other than ours.

    The PID in /proc/locks is not enough: that process may have passed the lock on and exited.
    """
    try:
        if int(proc.status(pid)["Uid"].split()[0]) not in users:
            return False
    except OSError:
        return False
    try:
        names = os.listdir(f"/proc/{pid}/fd")
        if pid == os.getpid():
            names.remove(str(fd))
        inode = os.fstat(fd).st_ino
        return any(_is_lock_on(pid, name, fd, inode) for name in names)
    except PermissionError:
        return is_locker
    except OSError:
        return False  # it has exited


def _is_lock_on(pid: int, name: str, fd: int, inode: int) -> bool:
    with suppress(FileNotFoundError):
        info = proc.read_file(f"/proc/{pid}/fdinfo/{name}")
        # Match the inode first, because stat(2) of an arbitrary file can block.
        return f":{inode} " in info.partition("\nlock:")[2] and os.path.samestat(
            os.stat(f"/proc/{pid}/fd/{name}"), os.fstat(fd)
        )
    return False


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
