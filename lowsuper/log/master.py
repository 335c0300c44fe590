"""The master's own lines and where they go: standard error, or the log file of the whole tree.

With a log file it takes the place of standard output and error, so that the daemons started from
then on write there too, as in uWSGI. A line is never waited for. What a pipe or a terminal does
not take at once is kept, up to `LIMIT` bytes, and written when the reader is ready; beyond that
lines are dropped and counted.
"""

from __future__ import annotations

import _socket
import os
import stat
import time
from fcntl import fcntl
from select import PIPE_BUF, POLLOUT, poll

from lowsuper.core.errors import KernelError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.handover import SavedLog
    from lowsuper.linux.loop import Loop
    from lowsuper.log.drain import Drain


MSG_DONTWAIT = _socket.MSG_DONTWAIT

F_SETPIPE_SZ, F_GETPIPE_SZ = 1031, 1032
LAST_TIMEOUT = 1.0  # seconds to wait for a reader where stop signals are not handled
LIMIT = 256 * 1024
MODE = 0o640
KEPT = 100
"""Lines that are held back, at most."""


class Sink:
    """Writes lines to a descriptor without ever blocking.

    O_NONBLOCK belongs to the open file, which the daemons share: setting it on standard error
    would change it under them. So a pipe or a terminal is opened once more through /proc; a
    socket, which cannot be, is written with MSG_DONTWAIT; a file never blocks.
    """

    def __init__(self, fd: int = 2, format_line: Callable[[str], str] | None = None) -> None:
        """Write to `fd`, which stays the caller's; `format_line` formats the report of a loss."""
        self._format_line = format_line or (lambda line: PREFIX + line)
        self._loop: Loop | None = None
        self._waiting = False
        self._is_blocked = False  # the reader was not ready at the last write
        self._lines: list[bytes] = []  # of this turn
        self.left = b""  # what the reader has not taken yet
        self.is_held = False  # lines are kept, of which the last come when it is not so any more
        self.dropped = 0  # lines that were lost and not yet reported
        self.error = ""  # the last error that lines were lost to
        self._own_fd = -1
        self._socket: _socket.socket | None = None
        self.redirect(fd)

    def redirect(self, fd: int) -> None:
        """Write to another descriptor from now on; it stays the caller's."""
        self.close()
        mode = os.fstat(fd).st_mode
        self._fd, self._socket, self._is_file = fd, None, stat.S_ISREG(mode)
        if stat.S_ISSOCK(mode):
            self._socket = _socket.socket(fileno=os.dup(fd))
        elif stat.S_ISFIFO(mode) or stat.S_ISCHR(mode):
            try:
                flags = os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY
                self._own_fd = self._fd = os.open(f"/proc/self/fd/{fd}", flags)
            except OSError:
                # No /proc, or not our terminal any more: poll before each write.
                self._own_fd, self._fd = -1, fd

    def attach(self, loop: Loop) -> None:
        """Let the loop say when a slow reader is ready again."""
        self._loop = loop

    def put(self, line: str) -> None:
        """Add one line; `flush` writes it."""
        self._lines.append(line.encode("utf-8", "surrogateescape") + b"\n")

    def flush(self) -> None:
        """Write what there is, as far as the reader takes it."""
        if self.is_held:
            del self._lines[:-KEPT]
        elif self._lines:
            self.left += b"".join(self._lines)
            self._lines = []
        if self.left:
            self._write_pending()

    def _write_pending(self) -> None:
        """Write the buffered lines, and then the number of lost lines."""
        self._is_blocked = False
        try:
            while self.left:
                self.left = self.left[self._write(self.left) :]
            if self.dropped:
                why = self.error or "nobody read them"
                line = self._format_line(f"{self.dropped} lines were lost: {why}")
                report = f"{line}\n".encode("utf-8", "surrogateescape")
                self.left = report[self._write(report) :]
                self.dropped, self.error = 0, ""
                self._write_pending()
        except BlockingIOError:
            self._is_blocked = True
            self._keep_within_limit()
            self._wait()
        except OSError as error:  # the reader is gone, or the disk is full
            self.dropped += self.left.count(b"\n")
            self.left, self.error = b"", os.strerror(error.errno or 0)

    def _keep_within_limit(self) -> None:
        """Drop the newest of the lines that nobody takes."""
        if len(self.left) > LIMIT:
            end = self.left.rfind(b"\n", 0, LIMIT) + 1
            self.dropped += self.left.count(b"\n", end)
            self.left = self.left[:end]

    def drain(self, drain: Drain | None = None) -> None:
        """Write the last lines, and wait for a slow reader: as `drain` allows, or else briefly."""
        self._stop_waiting()
        self._loop = None
        self.flush()
        self._write_pending()
        if self._is_blocked:
            self._enlarge_pipe()
            self._write_pending()
        while self._is_blocked and (
            self._poll(LAST_TIMEOUT) if drain is None else drain.wait(len(self.left))
        ):
            self._write_pending()

    def _enlarge_pipe(self) -> None:
        """Make room for the last lines, which may report a loss to a reader that resumes later."""
        try:
            size = fcntl(self._fd, F_GETPIPE_SZ) + 2 * len(self.left) + PIPE_BUF
            fcntl(self._fd, F_SETPIPE_SZ, size)
        except OSError:
            return  # not a pipe, or the user's quota is exhausted

    def _poll(self, timeout: float) -> bool:
        poller = poll()
        poller.register(self._fd, POLLOUT)
        return bool(poller.poll(timeout * 1000))

    def _write(self, text: bytes) -> int:
        """Write the first lines of `text`; return the number of bytes written.

        Raises:
            OSError: as write(2) does.
        """
        if self._is_file:
            return _write_file(self._fd, text)
        # Daemons write here too, and only writes of up to PIPE_BUF bytes are atomic.
        text = text[: text.rfind(b"\n", 0, PIPE_BUF) + 1 or PIPE_BUF]
        if self._socket is not None:
            return self._socket.send(text, MSG_DONTWAIT)
        if self._own_fd < 0 and not self._poll(0):
            raise BlockingIOError
        return os.write(self._fd, text)

    def _wait(self) -> None:
        if self._loop is not None and not self._waiting:
            self._waiting = True
            self._loop.watch(self._fd, 4, self._on_ready)

    def _on_ready(self) -> None:
        self._stop_waiting()
        self._write_pending()

    def _stop_waiting(self) -> None:
        if self._waiting and self._loop is not None:
            self._loop.unwatch(self._fd)
            self._waiting = False

    def close(self) -> None:
        """Close what the sink opened; `redirect` gives it another place."""
        self._stop_waiting()
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        if self._own_fd >= 0:
            os.close(self._own_fd)
            self._own_fd = -1


def _write_file(fd: int, text: bytes) -> int:
    """Write whole lines to a regular file; return the number of bytes written.

    Raises:
        OSError: as write(2) does. A partly written line is removed, so the next does not join it.
    """
    written = os.write(fd, text)
    start = text.rfind(b"\n", 0, written) + 1
    try:
        while start < written < len(text) and text[written - 1] != ord("\n"):
            written += os.write(fd, text[written : text.index(b"\n", written) + 1])
    except OSError:
        if os.fstat(fd).st_size == os.lseek(fd, 0, os.SEEK_CUR):
            os.ftruncate(fd, os.lseek(fd, start - written, os.SEEK_CUR))
        if not start:
            raise
        return start
    return written


def open_log(path: str) -> int:
    """Open a log file for appending, making it if need be; the caller closes it.

    Raises:
        OSError: as open(2) does.
    """
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOCTTY
    return os.open(path, flags, MODE)


PREFIX = "lowsuper: "


class Log:
    """Puts date and name in front of each line, or makes it JSON, and hands it to a sink."""

    def __init__(self, date_format: str | None = None, line_format: str = "text") -> None:
        """Write to standard error.

        Args:
            date_format: of strftime(3), None for no date.
            line_format: text or json; a line of JSON always has its time.
        """
        self._encode: Callable[[object], str] | None = None
        self._choose(date_format, line_format)
        self.path: str | None = None  # absolute, of the log file
        self.tap: list[str] | None = None  # gets all lines besides, while somebody asks for them
        self.is_poured = False  # the log process writes to it: see `pour`
        self.has_new = False  # lines that nobody has asked for yet
        self.ended: list[str] = []  # daemons whose end they tell: their last words come before it
        self.moved: Callable[[], None] | None = None  # called when standard error is another one
        self._sink = Sink(2, self._format)

    def hand_over(self) -> SavedLog:
        """Return what `resume` needs in the program that this process becomes."""
        self.flush()
        left, lost = self._sink.left.decode("latin-1"), (self._sink.dropped, self._sink.error)
        return {"path": self.path, "left": left, "lost": lost}

    def resume(self, known: SavedLog) -> None:
        """Go on where standard error leads already, with what its reader has not taken yet."""
        self.path, self._sink.left = known["path"], known["left"].encode("latin-1")
        self._sink.dropped, self._sink.error = known.get("lost", (0, ""))

    def attach(self, loop: Loop) -> None:
        """Let the loop wait for slow readers."""
        self._sink.attach(loop)

    def _choose(self, date_format: str | None, line_format: str) -> None:
        self.date_format, self._encode = date_format, None
        if line_format == "json":
            from lowsuper.core.jsonline import encode

            self._encode = encode

    def put(self, line: str, **more: str) -> None:
        """Add one line; it is written by `flush`. `more` is for those who read JSON."""
        if self.tap is not None:
            self.tap.append(line)
        self.has_new = True
        self._sink.put(self._format(line, **more))

    def _format(self, line: str, **more: str) -> str:
        if self._encode is not None:
            now = time.time_ns()
            when = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(now // 1_000_000_000))
            line = self._encode(
                {
                    "time": f"{when}.{now // 1_000_000 % 1000:03}Z",
                    "monotonic": time.monotonic_ns() / 1e9,
                    "pid": os.getpid(),
                    **more,
                    "message": line,
                }
            )
        elif self.date_format is not None:
            line = f"{time.strftime(self.date_format)} - {PREFIX}{line}"
        else:
            line = PREFIX + line
        return line

    def hold(self, *, is_held: bool) -> None:
        """Keep lines back from now on; or no longer, which writes the last that were kept."""
        self._sink.is_held = is_held

    def flush(self) -> None:
        """Write what there is, without waiting for a reader."""
        self.has_new = False
        self._sink.flush()

    def drain(self, drain: Drain | None = None) -> None:
        """Write the last lines: see `Sink.drain`."""
        self._sink.drain(drain)

    def open(self, path: str) -> None:
        """Let `path` take the place of standard output and error.

        Raises:
            KernelError: it cannot be opened; nothing has changed.
        """
        path = os.path.abspath(path)
        try:
            fd = open_log(path)
        except OSError as error:
            raise KernelError("logto", error.errno or 0, path) from error
        self.flush()
        os.dup2(fd, 1)
        os.dup2(fd, 2)
        os.close(fd)
        self.path, self.is_poured = path, False
        self._follow()

    def pour(self, take_fd: int) -> None:
        """Write to a FIFO, whose reader fills the log file, instead of to the file itself."""
        self.flush()
        os.dup2(take_fd, 1)
        os.dup2(take_fd, 2)
        os.close(take_fd)
        self.is_poured = True
        self._follow()

    def _follow(self) -> None:
        self._sink.redirect(2)
        if self.moved is not None:
            self.moved()

    def use(self, path: str | None, date_format: str | None, line_format: str = "text") -> None:
        """Take what a new configuration says; without a path the file stays what it is.

        A file that was moved away or removed is opened again: who rotates logs may do no more than
        ask for a reload.

        Raises:
            KernelError: another file cannot be opened; nothing has changed.
        """
        if path is not None and os.path.abspath(path) != self.path:
            self.open(path)
        elif self.path is not None and not self.is_poured and not _is_open(self.path):
            self.reopen(rotate=False)
        self._choose(date_format, line_format)

    def reopen(self, rotate: bool) -> None:
        """Open the log file again, for log rotation; with `rotate` move the old one aside first.

        The old one becomes `PATH.UNIXTIME`, as in uWSGI. Daemons that write there themselves keep
        the file that they have. Without a log file there is nothing to do, which is said.
        """
        if self.path is None:
            self.put("there is no log file to open again")
            return
        try:
            if rotate:
                os.rename(self.path, f"{self.path}.{int(time.time())}")
            self.open(self.path)
        except OSError as error:
            self.put(f"log file not opened again: {error}")


def _is_open(path: str) -> bool:
    """Tell whether standard error is the file of this path."""
    try:
        return os.path.samestat(os.stat(path), os.fstat(2))
    except OSError:
        return False
