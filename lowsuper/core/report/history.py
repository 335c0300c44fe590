"""The restart counts, last exit and recent log events of each daemon.

The history is derived only from log events, so it always agrees with the log.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND
from lowsuper.core.report.log_events import (
    DaemonAdopted,
    DaemonCompleted,
    DaemonDied,
    DaemonReady,
    DaemonReaped,
    DaemonStarted,
    DaemonStopped,
    HealthCheckFailed,
    MainPidChanged,
    PidfileProblem,
    PidfileWaitFailed,
    StartFailed,
    StartTimedOut,
    WatchdogExpired,
    WatchLoopDetected,
)
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.report.log_events import LogEvent
lazy from lowsuper.core.spec.values import DomainType

MAX_RECENT_EVENTS = 10  # per daemon
_FAULTS = (StartTimedOut, WatchdogExpired, HealthCheckFailed)
Failure = StartFailed | PidfileWaitFailed | StartTimedOut | WatchdogExpired | HealthCheckFailed


class LastExit(Record):
    """The most recent exit of a daemon's main process."""

    wire_name = "Exit"

    status: int | None  # wait status; None: unknown
    pid: int
    age: Ns | None  # the duration of the run; None: the daemon was asked to stop
    at: Ns  # CLOCK_MONOTONIC
    oom: str = ""  # the memory limit that caused an OOM kill, or ""


class WatchLoop(Record):
    """A watched file that has changed during each recent run of a daemon."""

    path: str
    at: Ns  # the latest change
    until: Ns  # the loop is over once the next change is clearly overdue


class DaemonHistory:
    """The counters and recent events of one daemon, updated by `record`."""

    __slots__ = (
        "adopted_start",
        "domain_type",
        "events",
        "exit",
        "failure",
        "failures",
        "first_ready_at",
        "first_started_at",
        "gid",
        "is_restart_pending",
        "origin",
        "pid",
        "reset_at",
        "restarts",
        "uid",
    )

    def __init__(self) -> None:
        self.restarts = 0  # automatic restarts only
        self.is_restart_pending = False  # the last of them has been counted, but not begun
        self.failures = 0  # failed starts and failed runs
        self.origin = ""  # for an old instance, the daemon it belongs to; see `split_off`
        self.exit: LastExit | None = None
        self.failure: Failure | PidfileProblem | None = None
        self.uid = self.gid = -1  # of the last main process; -1: unknown
        self.domain_type: DomainType = ""
        self.pid = 0
        # 0: not yet; a completed oneshot counts as ready.
        self.first_started_at = self.first_ready_at = 0
        self.adopted_start: Ns | None = None  # of the first process adopted since the last start
        self.reset_at = 0  # `reset-failed` has acknowledged the kills until then
        self.events: list[tuple[Ns, LogEvent]] = []  # a deque would need ten times the memory

    @property
    def has_run(self) -> bool:
        """Whether the daemon's program has ever been started or adopted."""
        return bool(self.pid or self.first_ready_at) or self.exit is not None

    def split_off(self, name: str) -> DaemonHistory:
        """Return a new history for the running process, which becomes an old instance.

        Args:
            name: The name of the daemon, which keeps the present history.
        """
        history = DaemonHistory()
        history.origin = name
        history.pid, history.uid, history.gid, history.domain_type = (
            self.pid,
            self.uid,
            self.gid,
            self.domain_type,
        )
        return history

    def merge(self, old: DaemonHistory) -> None:
        """Take over the failures and exit of an old instance, unless it was just replaced."""
        self.failures += old.failures
        last = old.exit
        if last is not None and (last.age is not None or old.failure is not None):
            self.events = [*self.events, *old.events[-1:]][-MAX_RECENT_EVENTS:]
            if self.exit is None or self.exit.at <= last.at:
                self.exit = last

    def record(self, event: LogEvent, now: Ns) -> None:  # noqa: C901, PLR0912  # one case per event
        """Update the history with a log event that occurred at `now` (CLOCK_MONOTONIC)."""
        self.events = [*self.events[1 - MAX_RECENT_EVENTS :], (now, event)]
        if not self.first_ready_at:
            self._record_startup(event, now)
        if isinstance(event, DaemonAdopted) and self.adopted_start is None:
            self.adopted_start = now - event.age
        elif isinstance(event, DaemonStarted):
            self.adopted_start = None
        match event:
            case DaemonStarted() | DaemonAdopted():
                self.pid, self.uid, self.gid, self.domain_type = (
                    event.pid,
                    event.uid,
                    event.gid,
                    event.domain_type,
                )
                self.failure = None
                self.is_restart_pending = False
            case DaemonReady():
                self.failure = None
            case MainPidChanged(new_pid=new):
                self.pid = new
            case DaemonDied(status=status, pid=pid, age=age, retry_delay=retry_delay):
                self.exit = LastExit(status, pid, age, now, event.oom)
                self.failures += event.is_failure
                self._count_restart(retry_delay)
            case DaemonCompleted(status=status, pid=pid, age=age):
                self.exit = LastExit(status, pid, age, now)
            case DaemonStopped(status=status, pid=pid, retry_delay=retry_delay):
                self._record_stop(status, pid, now)
                if self._is_restart_counted():
                    return
                # A delay of 0 means a requested restart, unless a fault caused the stop.
                self._count_restart(
                    retry_delay if isinstance(self.failure, _FAULTS) else retry_delay or None
                )
            case DaemonReaped(status=status, pid=pid):
                if self.exit is not None and self.exit.pid == pid:
                    self.exit = self.exit.replace(status=status)
            case StartFailed() | PidfileWaitFailed():
                self.failure = event
                self.failures += 1
                self._count_restart(event.retry_delay)
                if isinstance(event, PidfileWaitFailed) and event.launcher_status:
                    self.exit = LastExit(event.launcher_status, 0, event.waited, now)
            case PidfileProblem() if event.retry_delay:
                self.failure = event
            case StartTimedOut() | WatchdogExpired() | HealthCheckFailed():
                self.failure = event
                self.failures += 1
            case _:
                pass

    def find_watch_loop(self) -> WatchLoop | None:
        """Return the latest watch loop among the recent events, even if it is over."""
        for at, event in reversed(self.events):
            if isinstance(event, WatchLoopDetected):
                return WatchLoop(event.path, at, at + 2 * event.period + 2 * SECOND)
        return None

    def _record_startup(self, event: LogEvent, now: Ns) -> None:
        """Record when the daemon first started and when it first became ready."""
        match event:
            case DaemonStarted() | DaemonAdopted() | StartFailed():
                self.first_started_at = self.first_started_at or now
            case DaemonReady() | DaemonCompleted():
                self.first_ready_at = now

    def _record_stop(self, status: int | None, pid: int, now: Ns) -> None:
        """Record the exit of a stopped daemon, unless DaemonDied has already reported it."""
        previous = self.exit
        if previous is None or previous.pid != pid:
            self.exit = LastExit(status, pid, None, now)

    def _is_restart_counted(self) -> bool:
        """Return whether the run that has just stopped already announced its restart."""
        for _, event in reversed(self.events[:-1]):
            if isinstance(event, DaemonDied | PidfileWaitFailed):
                return event.retry_delay is not None
            if isinstance(event, DaemonStarted | DaemonAdopted | DaemonStopped):
                break
        return False

    def _count_restart(self, retry_delay: Ns | None) -> None:
        if retry_delay is not None:
            self.restarts += 1
            self.is_restart_pending = True
