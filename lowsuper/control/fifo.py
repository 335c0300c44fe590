"""The master FIFO, which reads single-byte commands from one of up to ten named pipes.

A slot's FIFO is created when the slot is selected. An existing file is removed first, as in uWSGI,
but only if it is a FIFO. The FIFO is opened read-write so that it never reports end of file.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from errno import EPERM

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.files import unlink_if_exists
from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.linux.listener import is_displaced
from lowsuper.linux.loop import READ
lazy from lowsuper.core.saved_state import SavedFifo
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.linux.paths import pathpolicy

MODE = 0o600
READ_BYTES = 256
_OPEN_FLAGS = os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC | os.O_NOFOLLOW


class MasterFifo:
    """Reads commands from the currently selected master FIFO."""

    def __init__(
        self, loop: EventLoop, callback: Callable[[str], None], log_line: Callable[[str], None]
    ) -> None:
        """Register `callback`, which receives each command byte as a character."""
        self._loop = loop
        self._callback = callback
        self._log_line = log_line
        self._slots: tuple[str, ...] = ()
        self._fd = -1
        self._path: str | None = None
        self._created_paths: set[str] = set()

    @contextmanager
    def switch(self, paths: tuple[str, ...]) -> Iterator[None]:
        """Set the FIFO paths if the block succeeds; select the first unless the current one stays.

        Raises:
            KernelError: The FIFO cannot be created.
        """
        if self._path in paths or not paths:
            yield
            if not paths:
                self._close_fd()
        elif self._is_open(paths[0]):  # replacing the file could not be undone
            yield
            self._path = paths[0]
            self._created_paths.add(paths[0])
        else:
            is_new = not os.path.lexists(paths[0])
            fd = self._open(paths[0])
            try:
                yield
            except BaseException:
                os.close(fd)
                if is_new:
                    self._remove(paths[0])
                raise
            self._read_from(paths[0], fd)
        self._slots = paths

    def follow_path(self) -> None:
        """Create the current FIFO again if its path no longer names it, and log any failure."""
        if self._path in self._slots and is_displaced(self._path, self._fd_identity()):
            self.select_slot(self._slots.index(self._path))

    def _is_open(self, path: str) -> bool:
        """Return whether a path names the current FIFO."""
        try:
            return self._fd >= 0 and os.path.samestat(os.lstat(path), os.fstat(self._fd))
        except OSError:
            return False

    def _fd_identity(self) -> tuple[int, int]:
        status = os.fstat(self._fd)
        return status.st_dev, status.st_ino

    def select_slot(self, slot: int) -> None:
        """Switch to the FIFO in another slot, and log any failure."""
        if slot >= len(self._slots):
            self._log_line(f"master-fifo {slot}: no such slot")
            return
        try:
            self._read_from(self._slots[slot], self._open(self._slots[slot]))
        except KernelError as error:
            self._log_line(str(error))

    def _read_from(self, path: str, fd: int) -> None:
        self._close_fd()
        self._fd = fd
        self._path = path
        self._loop.watch(fd, READ, self._on_bytes, run_last=True)

    def save_state(self) -> SavedFifo:
        """Return the state that `resume` needs after a re-exec."""
        return self._path, InheritedFd(self._fd), [*self._created_paths]

    def resume(self, path: str | None, fd: int, created_paths: list[str]) -> None:
        """Continue reading from the FIFO inherited across a re-exec."""
        self._path, self._fd, self._created_paths = path, fd, {*created_paths}
        if fd >= 0:
            self._loop.watch(fd, READ, self._on_bytes, run_last=True)

    def close(self, remove: bool) -> None:
        """Close the FIFO. With `remove`, also unlink every FIFO that this master created."""
        self._close_fd()
        if remove:
            for path in self._created_paths:
                self._remove(path)
        self._created_paths.clear()

    def _remove(self, path: str) -> None:
        try:
            with pathpolicy.ResolvedPath(path, "entry") as entry:
                # Another master may have taken the path over.
                if _is_fifo(entry) and not _has_reader(entry):
                    unlink_if_exists(entry.name, entry.dir_fd)
        except FileNotFoundError:
            return
        except OSError as error:
            self._log_line(f"cannot remove master-fifo {path}: {error.strerror}")

    def _open(self, path: str) -> int:
        try:
            with pathpolicy.ResolvedPath(path, "entry") as entry:
                if _is_fifo(entry):
                    unlink_if_exists(entry.name, entry.dir_fd)
                # The umask can only restrict MODE, so other users never gain access.
                os.mkfifo(entry.name, MODE, dir_fd=entry.dir_fd)
                self._created_paths.add(path)
                return _open_own_fifo(entry)
        except FileExistsError as error:
            # A shell redirection creates a regular file if no master is running.
            advice = (
                "the file is not a FIFO; remove it if it was created by writing a "
                "command while no master was running"
            )
            raise KernelError("master-fifo", error.errno or 0, path, advice) from error
        except OSError as error:
            raise pathpolicy.wrap("master-fifo", path, error) from error

    def _close_fd(self) -> None:
        if self._fd >= 0:
            self._loop.close_fd(self._fd)
            self._fd = -1
            self._path = None

    def _on_bytes(self) -> None:
        fd = self._fd
        try:
            commands = os.read(fd, READ_BYTES)
        except BlockingIOError:
            return
        for byte in commands:
            self._callback(chr(byte))


def is_in_use(path: str) -> bool:
    """Return whether a path names a FIFO that a process reads, or one that we cannot open."""
    with suppress(OSError), pathpolicy.ResolvedPath(path, "entry") as entry:
        return _is_fifo(entry) and (_has_reader(entry) or not os.access(entry.path, os.W_OK))
    return False


def _is_fifo(entry: pathpolicy.ResolvedPath) -> bool:
    return entry.fd >= 0 and stat.S_ISFIFO(os.fstat(entry.fd).st_mode)


def _has_reader(entry: pathpolicy.ResolvedPath) -> bool:
    """Return whether a FIFO is known to be open for reading; see ENXIO in fifo(7)."""
    try:
        os.close(os.open(entry.name, os.O_WRONLY | _OPEN_FLAGS, dir_fd=entry.dir_fd))
    except OSError:
        return False
    return True


def _open_own_fifo(entry: pathpolicy.ResolvedPath) -> int:
    """Open the FIFO just created. The directory's owner must not substitute one of their own."""
    fd = os.open(entry.name, os.O_RDWR | _OPEN_FLAGS, dir_fd=entry.dir_fd)
    status = os.fstat(fd)
    if not stat.S_ISFIFO(status.st_mode) or not (entry.is_fixed or status.st_uid == os.geteuid()):
        os.close(fd)
        raise KernelError("open", EPERM, entry.name, "another user has replaced the FIFO")
    return fd
