"""The last lines of what a daemon wrote, and what comes after them.

Both read what is there without asking anybody: the end of a file, or the ring that the log process
fills. A file is opened as for writing (see `logfile.c`): where others can write, no link is
followed, so that nobody shows a client a file of root's.
"""

from __future__ import annotations

import os
from errno import ENOENT
from fcntl import F_SETFL, fcntl

from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.units import SECOND
from lowsuper.linux.native import ffi, lib, move_high
from lowsuper.log.streams import is_managed, read_ring
from lowsuper.process.plan import LOG_REASONS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.loop import Loop

    class Rings(Protocol):
        """Who has the last lines of daemons in memory: see `log.process` and `log.tee`."""

        def has(self, name: str) -> bool:
            """Return whether it has those of a daemon."""

        def open_ring(self, name: str) -> tuple[int, int]:
            """Return a descriptor, which is the caller's, and where in it the ring begins."""

        def listen(self, name: str, callback: Callable[[], None]) -> None:
            """Call back when something came into a ring after the bytes named by `expect`."""

        def unlisten(self, name: str, callback: Callable[[], None]) -> None:
            """Take back `listen`."""

        def expect(self, name: str, total: int) -> None:
            """Ask for one call of those who listen."""


BLOCK = 64 * 1024
MOST_BYTES = 4 << 20
"""The most that `tail` returns."""
BACKUPS_MAX = 9  # old files that `tail` looks into
IN_MODIFY, IN_ATTRIB = 0x2, 0x4
RETRY: Ns = SECOND // 10  # for the next file, between its two names
WORDS = {"stdout": "the master's standard output", "stderr": "the master's standard error"}


class NoOutputError(LowsuperError):
    """There is nothing to be read; the text says why, and what to do."""


def tail(spec: DaemonSpec, lines: int, rings: Rings | None, uid: int) -> bytes:
    """Return the last lines that a daemon wrote, with what is there of an unfinished one.

    Args:
        spec: the daemon.
        lines: how many, at most; `MOST_BYTES` bounds them too.
        rings: has its ring, if there is one.
        uid: the daemon's user.

    Raises:
        NoOutputError: its output is kept nowhere.
        KernelError: the file cannot be read.
    """
    kind, path = _find_place(spec, rings)
    if kind == "ring":
        fd, place = _open_ring(spec.name, rings)
        try:
            data, total = read_ring(fd, place=place)
        finally:
            os.close(fd)
        if len(data) < total:
            data = data[data.find(b"\n") + 1 :]  # the first line is not whole
        return _last_lines(data, lines)
    if kind == "open":
        assert spec.log is not None, "it has a place"
        return _last_lines(_read_end(spec.log.fd, lines), lines)
    data = b""
    for number in range((BACKUPS_MAX if is_managed(spec) else 0) + 1):
        try:
            fd = open_file(f"{path}.{number}" if number else path, uid)
        except KernelError as error:
            if number or error.errno == ENOENT:
                break  # there is no older one; or nothing was written yet
            raise
        try:
            data = _read_end(fd, lines - data.count(b"\n")) + data
        finally:
            os.close(fd)
        if data.count(b"\n") >= lines or len(data) >= MOST_BYTES:
            break
    return _last_lines(data, lines)


def _find_place(spec: DaemonSpec, rings: Rings | None) -> tuple[str, str]:
    output = spec.log
    if output is None and rings is not None and rings.has(spec.name):
        return "ring", ""
    if output is None:
        where = "the master's standard output and error"
    elif output.kind == "null":
        raise NoOutputError(f"{spec.name}: its output is thrown away (log = null)")
    elif output.kind in WORDS:
        where = WORDS[output.kind]
    else:
        return output.kind, os.path.abspath(output.path) if output.path else ""
    raise NoOutputError(
        f"{spec.name} writes straight to {where}; log = PATH or log = ring keeps it"
    )


def open_file(path: str, uid: int) -> int:
    """Return a descriptor to read the log of a user's daemon with, which is the caller's.

    Raises:
        KernelError: it cannot be opened, or is not to be trusted.
    """
    return _open_as(path, uid, lib.LOWSUPER_LOG_READ)


def open_log(path: str) -> int:
    """Return a descriptor of a log file, to add lines and to read them; the caller closes it.

    Raises:
        KernelError: it cannot be opened, or is not to be trusted.
    """
    fd = move_high(_open_as(path, os.geteuid(), lib.LOWSUPER_LOG_BOTH))
    fcntl(fd, F_SETFL, os.O_APPEND)
    return fd


def _open_as(path: str, uid: int, access: int) -> int:
    reason = ffi.new("int32_t *")
    fd = lib.lowsuper_log_open(os.fsencode(path), uid, access, reason)
    if fd < 0:
        raise KernelError("log", -fd, path + LOG_REASONS[reason[0]])
    return fd


def _open_ring(name: str, rings: Rings | None) -> tuple[int, int]:
    if rings is None:
        raise NoOutputError(f"{name}: there is no log process")
    try:
        return rings.open_ring(name)
    except FileNotFoundError:
        raise NoOutputError(f"{name} has not been started yet") from None
    except OSError as error:
        raise KernelError("log", error.errno or 0, str(error.filename or name)) from error


def _read_end(fd: int, lines: int) -> bytes:
    """Return the last lines of a file, and perhaps more."""
    end = os.fstat(fd).st_size
    blocks: list[bytes] = []
    size = found = 0
    while end > 0 and found <= lines and size < MOST_BYTES:
        start = max(0, end - BLOCK)
        block = os.pread(fd, end - start, start)
        blocks.append(block)
        found += block.count(b"\n")
        size += len(block)
        end = start
    return b"".join(reversed(blocks))


def _last_lines(data: bytes, lines: int) -> bytes:
    """Return the last lines; what has no newline at the end is one more."""
    if lines <= 0:
        return b""
    at = len(data) - (not data.endswith(b"\n"))
    for _ in range(lines + data.endswith(b"\n") if data else 0):
        at = data.rfind(b"\n", 0, at)
        if at < 0:
            return data[-MOST_BYTES:]
    return data[at + 1 :][-MOST_BYTES:]


class Follower:
    """What a daemon writes from now on. `read` whenever `wake` was called, then `close`.

    `wake` comes once when there is more, and again only after the next `read`: whoever does not
    read costs nothing. `skipped` counts bytes that were overwritten in a ring before they were
    read, or cut off a file.
    """

    __slots__ = (
        "_at", "_fd", "_key", "_loop", "_number", "_path", "_place", "_rings", "_told", "_uid",
        "_wake", "_watcher", "name", "skipped",
    )  # fmt: skip

    def __init__(
        self,
        spec: DaemonSpec,
        wake: Callable[[], None],
        *,
        loop: Loop,
        watcher: Watcher,
        rings: Rings | None,
        uid: int,
    ) -> None:
        """Begin at the end of what is there now.

        Args:
            spec: the daemon.
            wake: called when there is something to read.
            loop: for the moment between two files.
            watcher: tells when a file grows.
            rings: has its ring, if there is one.
            uid: the daemon's user.

        Raises:
            NoOutputError: its output is kept nowhere.
            KernelError: the file cannot be read.
        """
        self.name, self._wake, self._uid = spec.name, wake, uid
        self._loop, self._watcher, self._rings = loop, watcher, rings
        self._key = f"follow\0{id(self)}"
        self._number = self._fd = -1
        self._at = self.skipped = 0
        self._told = False
        kind, self._path = _find_place(spec, rings)
        if kind == "open":
            raise NoOutputError(f"{spec.name} writes to {self._path} outside of the jail")
        if kind == "ring":
            self._path = ""
            self._fd, self._place = _open_ring(spec.name, rings)
            self._at = read_ring(self._fd, place=self._place)[1]
            assert rings is not None
            rings.listen(spec.name, self._tell)
            rings.expect(spec.name, self._at)
        else:
            try:
                self._open()
                self._at = os.fstat(self._fd).st_size
            except KernelError as error:
                if error.errno != ENOENT:
                    raise
                self._retry()

    def read(self, limit: int = BLOCK) -> bytes:
        """Return what came since the last time, at most `limit` bytes; b"": nothing now."""
        self._told = False
        if not self._path:
            return self._read_ring(limit)
        data = self._read_file(limit)
        if len(data) == limit:
            self._tell()  # there may be more
        return data

    def close(self) -> None:
        """Stop; the caller does not hear of it any more."""
        self._told = True
        if self._path:
            self._leave_file()
            self._loop.cancel_timer(self._key)
        else:
            os.close(self._fd)
            if self._rings is not None:
                self._rings.unlisten(self.name, self._tell)
        self._fd = -1

    def _tell(self) -> None:
        if not self._told:
            self._told = True
            self._wake()

    def _read_ring(self, limit: int) -> bytes:
        assert self._rings is not None
        data, total = read_ring(self._fd, self._at, self._place)
        first = total - len(data)
        self.skipped += max(0, first - self._at)
        data = data[:limit]
        self._at = first + len(data)
        self._rings.expect(self.name, self._at)
        return data

    def _read_file(self, limit: int) -> bytes:
        data = b""
        while self._fd >= 0 and len(data) < limit:
            size = os.fstat(self._fd).st_size
            if size < self._at:
                self.skipped += self._at - size
                self._at = 0  # cut off, and written anew from the start
            piece = os.pread(self._fd, limit - len(data), self._at)
            self._at += len(piece)
            data += piece
            if not piece and not self._take_next():
                break
        return data

    def _take_next(self) -> bool:
        """Go on with the file that has the name now; return whether it is another one."""
        try:
            fd = open_file(self._path, self._uid)
        except KernelError:
            self._retry()
            return False
        if os.path.samestat(os.fstat(fd), os.fstat(self._fd)):
            os.close(fd)
            return False
        # Race: the last that was written to the old one came after it was read to its end.
        if os.fstat(self._fd).st_size > self._at:
            os.close(fd)
            return True
        self._leave_file()
        self._watch(fd)
        return True

    def _open(self) -> None:
        self._watch(open_file(self._path, self._uid))

    def _watch(self, fd: int) -> None:
        self._fd, self._at = fd, 0
        # By its own name, which is not that of a link.
        path = os.readlink(f"/proc/self/fd/{fd}")
        try:
            self._number = self._watcher.add(path, self._on_change, IN_MODIFY | IN_ATTRIB)
        except KernelError:
            self._retry()  # it was moved away just now

    def _on_change(self) -> None:
        self._tell()

    def _retry(self) -> None:
        """Look once more soon: there is no file of that name, or one that is just being made."""
        self._loop.set_timer(self._key, self._loop.now() + RETRY, self._on_due)

    def _on_due(self) -> None:
        if self._fd < 0:
            try:
                self._open()
            except KernelError:
                self._retry()
                return
        self._tell()

    def _leave_file(self) -> None:
        if self._number >= 0:
            self._watcher.remove(self._number)
        if self._fd >= 0:
            os.close(self._fd)
        self._number = self._fd = -1
