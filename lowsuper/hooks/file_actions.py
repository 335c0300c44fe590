"""File and mount actions of hooks, each run in a worker process.

An unresponsive file server, a FIFO without a reader or a failed disk can block these calls forever,
so the master never makes them itself. The worker is a plain fork: it has the master's privileges,
working directory, umask and namespaces, and needs no executable inside a jail. It closes the
master's descriptors and is killed when the master exits.
"""

from __future__ import annotations

import os
from errno import ENODEV, ENXIO, EPERM
from stat import S_IMODE

from lowsuper.core.base.errors import KernelError, LowsuperError, assert_never
from lowsuper.core.base.signals import SIGKILL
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
from lowsuper.linux import pidfd
from lowsuper.linux.fork import CHANNEL_FD, fork_worker
from lowsuper.linux.loop import READ
from lowsuper.linux.mount import list_mounts
from lowsuper.linux.native import lib
from lowsuper.process.user import resolve_gid, resolve_uid

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.spec.hook import FileAction
    from lowsuper.linux.loop import EventLoop

RESULT_BYTES = 4096  # PIPE_BUF, so the write is atomic

MS_REMOUNT, MS_BIND, MS_REC = 0x20, 0x1000, 0x4000
MS_PROPAGATION = 1 << 17 | 1 << 18 | 1 << 19 | 1 << 20  # unbindable, private, slave, shared
MNT_DETACH = 2
ATTRIBUTES = 0xF  # ro, nosuid, nodev, noexec: the same bits in mount(2) and mount_setattr(2)
AT_FDCWD = -100
AT_RECURSIVE = 0x8000


class FileActionWorker:
    """A worker process that performs one file or mount action of a hook."""

    __slots__ = ("_done", "_loop", "_on_done", "_pidfd", "_result_fd", "pid")

    def __init__(
        self, loop: EventLoop, action: FileAction, on_done: Callable[[int, str], None]
    ) -> None:
        """Start the worker.

        `on_done` is called once with the wait status and a message: an error or, if the status is
        0, an optional warning.

        Raises:
            KernelError: The process cannot be created.
        """
        self._loop, self._on_done, self._done = loop, on_done, False
        self._result_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            self.pid, self._pidfd = fork_worker(lambda: _worker_main(action), write_fd)
        except KernelError:
            os.close(self._result_fd)
            raise
        loop.watch(self._pidfd, READ, self.on_exit)

    def on_exit(self) -> None:
        """Report the worker's result. The SIGCHLD handler reaps the worker later."""
        status = None if self._done else pidfd.peek_status(self._pidfd)
        if status is None:
            return
        try:
            text = os.read(self._result_fd, RESULT_BYTES)
        except BlockingIOError:  # no message, and the killed worker's pipe is still open
            text = b""
        self.abandon()
        self._on_done(status, text.decode("utf-8", "surrogateescape"))

    def kill(self) -> None:
        """Send SIGKILL to the worker."""
        if not self._done:
            pidfd.send_signal(self._pidfd, SIGKILL)

    def abandon(self) -> None:
        """Stop waiting for the worker and close its descriptors."""
        if not self._done:
            self._done = True
            self._loop.unwatch(self._pidfd)
            os.close(self._pidfd)
            os.close(self._result_fd)


def _worker_main(action: FileAction) -> int:
    """Perform an action in the worker process and return the exit status."""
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
