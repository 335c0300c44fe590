"""Give one run of a daemon its own output pipes, so that `ready = log:` sees exactly its lines.

Reading the log is not enough: a ring is overwritten in a burst, and neither a ring nor a file
records which process wrote a line. The master copies each pipe to the log until its last writer
closes it. When the log accepts no more, the daemon blocks, as it would without the relay.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from fcntl import F_SETPIPE_SZ, fcntl
from select import POLLOUT, poll
from stat import S_ISREG

from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.linux.loop import READ, WRITE
from lowsuper.linux.native import ffi, lib, move_high
from lowsuper.process.plan import LOG_FD, FdSource

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.base.units import RunId
    from lowsuper.core.saved_state import SavedRelays
    from lowsuper.linux.loop import EventLoop
    from lowsuper.process.plan import SpawnPlan

BLOCK = 64 * 1024  # a whole pipe, so that no write of the daemon is split
MAX_LINE = 16 * 1024  # bytes of a line that are kept for matching
MAX_BACKLOG = 256 * 1024
FINAL_PIPE_SIZE = 1 << 20
FINAL_TIMEOUT_MS = 1000
_REOPEN = os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC


class LineCapture:
    """The complete lines of one run that have not been matched yet."""

    def __init__(self, run: RunId, lines: bytes = b"") -> None:
        """Start capturing."""
        self.run, self.lines = run, bytearray(lines)
        self.relays: list[OutputRelay] = []
        self.on_lines: Callable[[], None] | None = None
        self._may_block = True

    @property
    def is_full(self) -> bool:
        """Whether the daemon must wait for the matcher to catch up."""
        return self._may_block and len(self.lines) >= MAX_BACKLOG

    def add(self, data: bytes) -> bytes:
        """Store the complete lines of `data` and return the remainder."""
        *lines, rest = data.split(b"\n")
        if lines and (self._may_block or len(self.lines) < MAX_BACKLOG):
            self.lines += b"".join([line[:MAX_LINE] + b"\n" for line in lines])
            if self.on_lines is not None:
                self.on_lines()
        return rest[:MAX_LINE]

    def consume(self, size: int, *, may_block: bool = True) -> None:
        """Discard matched bytes. Without a working matcher, `may_block` must be false."""
        del self.lines[:size]
        self._may_block = may_block
        for relay in self.relays:
            relay.update()

    def stop(self) -> None:
        """Stop capturing; the relays keep copying."""
        for relay in self.relays:
            relay.capture = None
        self.consume(len(self.lines))
        self.relays.clear()


class OutputRelay:
    """Copies one pipe or pseudoterminal to a log."""

    def __init__(
        self, owner: OutputRelays, name: str, fds: tuple[int, int], capture: LineCapture | None
    ) -> None:
        """Take ownership of the source and destination descriptors. `update` starts copying."""
        self._owner, self.name, self.capture = owner, name, capture
        self.source, self.destination = fds
        self.pending = self.partial_line = b""
        self._watched, self._lost = -1, 0
        owner.active.append(self)
        if capture is not None:
            capture.relays.append(self)

    def update(self) -> None:
        """Wait for whichever descriptor allows progress."""
        is_paused = self.capture is not None and self.capture.is_full
        fd = self.destination if self.pending else -1 if is_paused else self.source
        if fd != self._watched:
            self._owner.loop.unwatch(self._watched)
            self._watched = fd
            if fd >= 0:
                self._owner.loop.watch(fd, WRITE if self.pending else READ, self._on_ready)

    def _on_ready(self) -> None:
        if self.pending or self._read():
            self._write()
            self.update()
        else:
            self._close()

    def _read(self) -> bool:
        """Read once; return false at end of file."""
        try:
            data = os.read(self.source, BLOCK)
        except BlockingIOError:
            return True
        except OSError:
            return False  # a pseudoterminal reports end of file as EIO
        self.pending += data
        if self.capture is not None:
            self.partial_line = self.capture.add(self.partial_line + data)
        return bool(data)

    def _write(self) -> None:
        try:
            while self.pending:
                self.pending = self.pending[os.write(self.destination, self.pending) :]
        except BlockingIOError:
            return
        except OSError as error:
            if not self._lost:
                self._owner.log(f"{self.name}: cannot write log: {error.strerror}; dropping output")
            self._lost += len(self.pending)
            self.pending = b""

    def finish(self) -> None:
        """Deliver the remaining output and close; the master is exiting."""
        self.capture = None
        size = -1
        while size < len(self.pending) < FINAL_PIPE_SIZE:
            size = len(self.pending)
            self._read()
        if self.pending:
            with suppress(OSError):  # in a larger pipe, the rest need not wait for a slow reader
                fcntl(self.destination, F_SETPIPE_SZ, FINAL_PIPE_SIZE)
        writable = poll()
        writable.register(self.destination, POLLOUT)
        while self.pending and writable.poll(FINAL_TIMEOUT_MS):
            self._write()
        self._close()

    def _close(self) -> None:
        if lost := self._lost + len(self.pending):
            self._owner.log(f"{self.name}: output lost: {lost} bytes")
        self._owner.loop.unwatch(self._watched)
        os.close(self.source)
        os.close(self.destination)
        self._owner.active.remove(self)
        if self.capture is not None:
            self.capture.relays.remove(self)


class OutputRelays:
    """The relays of one master, and the captures of the daemons that are not ready yet."""

    def __init__(self, loop: EventLoop, log: Callable[[str], None]) -> None:
        self.loop, self.log = loop, log
        self.active: list[OutputRelay] = []
        self.captures: dict[str, LineCapture] = {}

    def insert(self, plan: SpawnPlan, run: RunId, opened: list[int]) -> SpawnPlan:
        """Return a plan whose standard output and error go through new relays.

        Args:
            plan: the daemon's plan.
            run: the run that is about to start.
            opened: receives the descriptors that the caller closes after the start.

        Raises:
            OSError: a relay could not be created.
        """
        self.stop_capture(plan.name)
        capture = LineCapture(run)
        pipes: dict[FdSource, int] = {}
        fds = [source for source in plan.fds if source.target not in (1, 2)]
        for source in plan.fds:
            if source.target in (1, 2):
                key = source.replace(target=1)  # one pipe for both keeps their order
                if key not in pipes:
                    pipes[key] = self._open(plan, source, capture, opened)
                fds.append(FdSource(source.target, pipes[key]))
        self.captures[plan.name] = capture
        return plan.replace(fds=tuple(fds), log=None)

    def _open(
        self, plan: SpawnPlan, source: FdSource, capture: LineCapture, opened: list[int]
    ) -> int:
        uid = os.geteuid() if plan.uid is None else plan.uid
        with ExitStack() as on_error:
            destination = move_high(_open_destination(plan, source, uid))
            on_error.callback(os.close, destination)
            if os.isatty(destination):  # programs buffer their output unless it is a terminal
                from lowsuper.log.terminal import open_terminal

                read_fd, write_fd = open_terminal(destination, 0)
            else:
                read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
                os.set_blocking(read_fd, False)
            on_error.pop_all()
        opened.append(write_fd)
        OutputRelay(self, plan.name, (move_high(read_fd), destination), capture).update()
        if uid != os.geteuid():
            os.fchown(write_fd, uid, -1)  # lets the daemon open /dev/stdout
        return write_fd

    def stop_capture(self, name: str) -> None:
        """Stop capturing a daemon's lines, if they are being captured."""
        if capture := self.captures.pop(name, None):
            capture.stop()

    def save_state(self) -> SavedRelays:
        """Return the state for `resume`."""
        return {
            "captures": {
                name: (each.run, each.lines.hex()) for name, each in self.captures.items()
            },
            "relays": [
                {
                    "name": each.name,
                    "fds": (InheritedFd(each.source), InheritedFd(each.destination)),
                    "captured": each.capture is not None,
                    "pending": each.pending.hex(),
                    "partial_line": each.partial_line.hex(),
                }
                for each in self.active
            ],
        }

    def resume(self, state: SavedRelays) -> None:
        """Continue after a re-exec."""
        for name, (run, lines) in state["captures"].items():
            self.captures[name] = LineCapture(run, bytes.fromhex(lines))
        for saved in state["relays"]:
            capture = self.captures.get(saved["name"]) if saved["captured"] else None
            relay = OutputRelay(self, saved["name"], saved["fds"], capture)
            relay.pending = bytes.fromhex(saved["pending"])
            relay.partial_line = bytes.fromhex(saved["partial_line"])
            relay.update()

    def close(self) -> None:
        """Deliver the remaining output and close every relay."""
        for name in tuple(self.captures):
            self.stop_capture(name)
        for relay in tuple(self.active):
            relay.finish()


def _open_destination(plan: SpawnPlan, source: FdSource, uid: int) -> int:
    """Return a nonblocking descriptor for the file that the daemon would have written to."""
    if source.path:
        return os.open(source.path, source.flags | os.O_NOFOLLOW | _REOPEN)
    if source.fd == LOG_FD:
        assert plan.log is not None
        fd = lib.lowsuper_log_open(plan.log, uid, lib.LOWSUPER_LOG_APPEND, ffi.new("int32_t *"))
        if fd < 0:
            raise OSError(-fd, os.strerror(-fd))
        os.set_blocking(fd, False)
        return fd
    if S_ISREG(os.fstat(source.fd).st_mode):
        return os.dup(source.fd)
    # A duplicate would share O_NONBLOCK with other processes.
    return os.open(f"/proc/self/fd/{source.fd}", os.O_WRONLY | _REOPEN)
