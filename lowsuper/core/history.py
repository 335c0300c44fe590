"""The restart counts, last exit and recent log events of each daemon.

The history is derived only from log events, so it always agrees with the log.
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

KEPT = 10  # per daemon
_FAULTS = (DaemonLate, DaemonSilent, DaemonUnwell)
Failure = DaemonNotStarted | DaemonNotReady | DaemonLate | DaemonSilent | DaemonUnwell


class Exit(Record):
    """The most recent exit of a daemon's main process."""

    wire_name = "Exit"

    status: int | None  # wait status; None: unknown
    pid: int
    age: Ns | None  # the duration of the run; None: the daemon was asked to stop
    at: Ns  # CLOCK_MONOTONIC
    oom: str = ""  # the memory limit that caused an OOM kill, or ""


class Chronicle:
    """The counters and recent events of one daemon, updated by `record`."""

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
        self.restarts = 0  # automatic restarts only
        self.failures = 0  # failed starts and failed runs
        self.origin = ""  # for an old instance, the daemon it belongs to; see `split_off`
        self.exit: Exit | None = None
        self.failure: Failure | None = None
        self.uid = self.gid = -1  # of the last main process; -1: unknown
        self.rung = ""
        self.pid = 0
        self.began = self.came = 0  # 0: not yet; a completed oneshot counts as ready
        self.notes: list[tuple[Ns, Note]] = []  # a deque would need ten times the memory

    def part(self, name: str) -> Chronicle:
        """Return a new history for the running process, which becomes an old instance.

        Args:
            name: The name of the daemon, which keeps the present history.
        """
        other = Chronicle()
        other.origin = name
        other.pid, other.uid, other.gid, other.rung = self.pid, self.uid, self.gid, self.rung
        return other

    def record(self, note: Note, now: Ns) -> None:  # noqa: C901  # one case per event
        """Update the history with a log event that occurred at `now` (CLOCK_MONOTONIC)."""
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
                # A delay of 0 means a requested restart, unless a fault caused the stop.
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
        """Record when the daemon first started and when it first became ready."""
        match note:
            case DaemonStarted() | DaemonFound() | DaemonNotStarted():
                self.began = self.began or now
            case DaemonReady() | DaemonDone():
                self.came = now

    def _gone(self, status: int | None, pid: int, now: Ns) -> None:
        """Record the exit of a stopped daemon, unless DaemonDied has already reported it."""
        told = self.exit
        if told is None or told.pid != pid:
            self.exit = Exit(status, pid, None, now)

    def _count(self, retry: Ns | None) -> None:
        if retry is not None:
            self.restarts += 1
