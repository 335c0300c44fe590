"""Let daemons open the master's output as /dev/stdout or /dev/stderr."""

from __future__ import annotations

import os
from contextlib import suppress
from stat import S_IMODE, S_ISSOCK, S_IWOTH


def share_pipe(fd: int) -> None:
    """If `fd` is an anonymous pipe, try to allow all users to reopen it for writing.

    This is safe, because such a pipe is reachable only through a process that has it open.
    """
    with suppress(OSError):  # another user owns the pipe
        if os.readlink(f"/proc/self/fd/{fd}").startswith("pipe:["):
            os.fchmod(fd, S_IMODE(os.fstat(fd).st_mode) | 0o022)


# To open /dev/stdout, a daemon with `log_direct` needs write access to its log. An acl(5) grants
# that only for a new file.
def allow(fd: int, uid: int) -> bool:
    """Try to let a user reopen a descriptor, and return whether that user can."""
    if _can_reopen(fd, uid):
        return True
    share_pipe(fd)
    return _can_reopen(fd, uid)


def _can_reopen(fd: int, uid: int) -> bool:
    status = os.fstat(fd)
    if S_ISSOCK(status.st_mode):
        return False
    if uid != os.geteuid():
        return status.st_uid == uid or bool(status.st_mode & S_IWOTH)
    path = f"/proc/self/fd/{fd}"
    return os.access(path, os.W_OK) or not os.path.lexists(path)  # no relay helps without /proc
