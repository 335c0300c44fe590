"""What has become of a daemon so far, as far as people ask for it. Pure.

A chronicle is folded from the notes that the operator is told: it knows nothing that was not said.
"""

from __future__ import annotations

from lowsuper.core.notes import (
    DaemonDied,
    DaemonDone,
    DaemonFound,
    DaemonGone,
    DaemonLate,
    DaemonMoved,
    DaemonNotReady,
    DaemonNotStarted,
    DaemonReady,
    DaemonReaped,
    DaemonSilent,
    DaemonStarted,
    DaemonUnwell,
)
from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.notes import Note
    from lowsuper.core.units import Ns

KEPT = 10  # notes of each daemon
_FAULTS = (DaemonLate, DaemonSilent, DaemonUnwell)
Failure = DaemonNotStarted | DaemonNotReady | DaemonLate | DaemonSilent | DaemonUnwell


class Exit(Record):
    """How a daemon's process ended last."""

    wire_name = "Exit"

    status: int | None  # as wait(2) gives it; None: unknown
    pid: int
    age: Ns | None  # how long it had run; None: it was asked to end
    at: Ns  # CLOCK_MONOTONIC
    oom: str = ""  # what the kernel killed it for, if that was a lack of memory


class Chronicle:
    """The chronicle of one daemon. `record` adds to it."""

    __slots__ = (
        "began",
        "came",
        "exit",
        "failure",
        "failures",
        "gid",
        "notes",
        "origin",
        "pid",
        "restarts",
        "rung",
        "uid",
    )

    def __init__(self) -> None:
        """Begin with nothing."""
        self.restarts = 0  # that nobody asked for
        self.failures = 0  # runs that came to a bad end, or to none
        self.origin = ""  # the daemon of which this is another instance: see `part`
        self.exit: Exit | None = None
        self.failure: Failure | None = None
        self.uid = self.gid = -1  # of the last program; -1: none was seen
        self.rung = ""
        self.pid = 0
        self.began = self.came = 0  # when it was first tried to start, and first ready or done
        self.notes: list[tuple[Ns, Note]] = []  # the last ones; a deque takes ten times the room

    def part(self, name: str) -> Chronicle:
        """Return that of the process that runs, as if it was the first of a daemon of its own.

        Args:
            name: of the daemon that this chronicle goes on telling of.
        """
        other = Chronicle()
        other.origin = name
        other.pid, other.uid, other.gid, other.rung = self.pid, self.uid, self.gid, self.rung
        return other

    def record(self, note: Note, now: Ns) -> None:  # noqa: C901  # a table
        """Take note of something that the operator is told of this daemon.

        Args:
            note: with the daemon's name.
            now: CLOCK_MONOTONIC in nanoseconds.
        """
        self.notes = [*self.notes[1 - KEPT :], (now, note)]
        if not self.came:
            self._record_first(note, now)
        match note:
            case DaemonStarted() | DaemonFound():
                self.pid, self.uid, self.gid, self.rung = note.pid, note.uid, note.gid, note.rung
                self.failure = None
            case DaemonReady():
                self.failure = None
            case DaemonMoved(new=new):
                self.pid = new
            case DaemonDied(status=status, pid=pid, age=age, retry=retry):
                self.exit = Exit(status, pid, age, now, note.oom)
                self.failures += bool(status)
                self._count(retry)
            case DaemonDone(status=status, pid=pid, age=age):
                self.exit = Exit(status, pid, age, now)
            case DaemonGone(status=status, pid=pid, retry=retry):
                self._gone(status, pid, now)
                # 0: somebody asked for it, unless it was ended for a fault of its own.
                self._count(retry if isinstance(self.failure, _FAULTS) else retry or None)
            case DaemonReaped(status=status, pid=pid):
                if self.exit is not None and self.exit.pid == pid:
                    self.exit = self.exit.replace(status=status)
            case DaemonNotStarted() | DaemonNotReady():
                self.failure = note
                self.failures += 1
                self._count(note.retry)
            case DaemonLate() | DaemonSilent() | DaemonUnwell():
                self.failure = note
                self.failures += 1
            case _:
                pass

    def _record_first(self, note: Note, now: Ns) -> None:
        """Take note of the first start, until it has come to something."""
        match note:
            case DaemonStarted() | DaemonFound() | DaemonNotStarted():
                self.began = self.began or now
            case DaemonReady() | DaemonDone():
                self.came = now

    def _gone(self, status: int | None, pid: int, now: Ns) -> None:
        """The last of it is gone; of one that died by itself the end was told before."""
        told = self.exit
        if told is None or told.pid != pid:
            self.exit = Exit(status, pid, None, now)

    def _count(self, retry: Ns | None) -> None:
        if retry is not None:
            self.restarts += 1
