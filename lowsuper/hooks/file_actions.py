"""File and mount actions of hooks, each run in a worker process.

An unresponsive file server, a FIFO without a reader or a failed disk can block these calls forever,
so the master never makes them itself: see `process.worker`.
"""

from __future__ import annotations

import os
from errno import ENODEV, ENXIO, EPERM
from stat import S_IMODE

from lowsuper.core.base.errors import KernelError, LowsuperError, assert_never
from lowsuper.core.spec.hook import (
    ChangeMode,
    ChangeOwner,
    MakeDirectory,
    Mount,
    Unlink,
    Unmount,
    WriteFifo,
    WriteFile,
)
from lowsuper.linux.fork import CHANNEL_FD
from lowsuper.linux.mount import list_mounts
from lowsuper.linux.native import lib
from lowsuper.process.user import resolve_gid, resolve_uid

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.hook import FileAction

RESULT_BYTES = 4096  # PIPE_BUF, so the write is atomic

MS_REMOUNT, MS_BIND, MS_REC = 0x20, 0x1000, 0x4000
MS_PROPAGATION = 1 << 17 | 1 << 18 | 1 << 19 | 1 << 20  # unbindable, private, slave, shared
MNT_DETACH = 2
ATTRIBUTES = 0xF  # ro, nosuid, nodev, noexec: the same bits in mount(2) and mount_setattr(2)
AT_FDCWD = -100
AT_RECURSIVE = 0x8000


def run_in_worker(action: FileAction) -> int:
    """Perform an action, write any error or warning to the channel, and return the exit code."""
    try:
        text, status = perform_action(action), 0
    except LowsuperError as error:
        text, status = str(error), 1
    except Exception as error:  # a bug: report it as the hook's failure
        text, status = f"{type(error).__name__}: {error}", 1
    if text:
        os.write(CHANNEL_FD, text.encode("utf-8", "surrogateescape")[:RESULT_BYTES])
    return status


def perform_action(action: FileAction) -> str:
    """Perform a file or mount action; return a warning, or "" if there is none.

    Raises:
        LowsuperError: The action failed.
    """
    match action:
        case Mount():
            _mount(action)
        case Unmount():
            _unmount(action)
        case WriteFile(path=path, text=text, append=append):
            _write(path, text, os.O_CREAT | (os.O_APPEND if append else os.O_TRUNC))
        case WriteFifo(path=path, text=text):
            return _write_fifo(path, text)
        case Unlink() | MakeDirectory() | ChangeMode() | ChangeOwner():
            call = _CALLS[type(action)]
            try:
                _modify_path(action)
            except OSError as error:
                raise KernelError(call, error.errno or 0, action.path) from None
        case _:
            assert_never(action)
    return ""


_CALLS = {Unlink: "unlink", MakeDirectory: "mkdir", ChangeMode: "chmod", ChangeOwner: "chown"}


def _modify_path(action: Unlink | MakeDirectory | ChangeMode | ChangeOwner) -> None:
    match action:
        case Unlink(path=path):
            os.unlink(path)
        case MakeDirectory(path=path):
            os.mkdir(path)
        case ChangeMode(path=path, mode=mode, add=add):
            os.chmod(path, S_IMODE(os.stat(path).st_mode) | mode if add else mode)
        case ChangeOwner(path=path, user=user, group=group):
            os.chown(path, resolve_uid(user), resolve_gid(group))
        case _:
            assert_never(action)


def _write(path: str, text: str, flags: int) -> None:
    """Write text to a file, FIFO or device, following symbolic links as uWSGI does."""
    data = text.encode("utf-8", "surrogateescape")
    call = "open"
    try:
        fd = os.open(path, os.O_WRONLY | os.O_NOCTTY | os.O_CLOEXEC | flags, 0o666)
        call = "write"
        while data:
            data = data[os.write(fd, data) :]
    except OSError as error:
        raise KernelError(call, error.errno or 0, path) from None


def _write_fifo(path: str, text: str) -> str:
    try:
        _write(path, text, os.O_NONBLOCK)
    except KernelError as error:
        if error.call != "open" or error.errno not in (ENXIO, ENODEV):
            raise
        return f"FIFO {path} has no reader; nothing was written"
    return ""


def _mount(action: Mount) -> None:
    """Mount a file system. A bind mount needs extra calls to apply its flags."""
    source, target = os.fsencode(action.source), os.fsencode(action.target)
    flags = action.flags

    def mount(flags: int, fstype: str = "", data: str = "") -> None:
        _check_result(
            lib.lowsuper_mount(source, target, os.fsencode(fstype), flags, os.fsencode(data)),
            "mount",
            action.target,
        )

    if not flags & MS_BIND or flags & MS_REMOUNT:
        try:
            mount(flags, action.fstype, action.data)
        except KernelError as error:
            if error.errno != EPERM or not flags & MS_REMOUNT:
                raise
            # A remount clears the flags that it omits, which a user namespace may forbid.
            locked = os.statvfs(target).f_flag & (os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC)
            mount(flags | locked, action.fstype, action.data)
        return
    mount(flags & (MS_BIND | MS_REC))
    try:
        if flags & ATTRIBUTES:
            recursive = AT_RECURSIVE if flags & MS_REC else 0
            result = lib.lowsuper_mount_setattr(AT_FDCWD, target, recursive, flags & ATTRIBUTES, 0)
            _check_result(result, "mount_setattr", action.target)
        if flags & MS_PROPAGATION:
            mount(flags & (MS_PROPAGATION | MS_REC))
    except KernelError:
        # Do not leave a writable mount behind when a restricted one was requested.
        lib.lowsuper_umount(target, MNT_DETACH)
        raise


def _unmount(action: Unmount) -> None:
    if action.recursive:
        prefix = os.path.realpath(action.target).rstrip("/") + "/"
        for path in reversed(list(list_mounts())):
            if path.startswith(prefix) and path != "/":
                _check_result(lib.lowsuper_umount(os.fsencode(path), action.flags), "umount", path)
    _check_result(
        lib.lowsuper_umount(os.fsencode(action.target), action.flags), "umount", action.target
    )


def _check_result(result: int, call: str, subject: str) -> None:
    if result < 0:
        raise KernelError(call, -result, subject)
