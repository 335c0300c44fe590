"""Track the next run of each scheduled daemon and report when it is due.

The master state machine receives the report and decides whether the daemon may start.
"""

from __future__ import annotations

import os
from heapq import heappop, heappush
from time import localtime, strftime

from lowsuper.core.base.units import SECOND, Ns, format_duration
from lowsuper.core.events import StartTriggered
from lowsuper.core.spec.crontab import find_next, has_fixed_time
from lowsuper.core.spec.model import is_scheduled
from lowsuper.timers import decide
from lowsuper.timers.clock import AlarmClock
from lowsuper.timers.decide import MINUTE, NextRun, due_time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Protocol
    from zoneinfo import ZoneInfo

    from lowsuper.core.saved_state import SavedTimetable
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.linux.loop import EventLoop

    class SchedulerOwner(Protocol):
        """The methods of the master that the scheduler uses."""

        def post_master(self, event: StartTriggered) -> None:
            """Queue an event for the master state machine."""

        def log_line(self, line: str) -> None:
            """Write a message to the master's log."""


class DaemonScheduler:
    """Tracks the next run of each scheduled daemon and sets an alarm for the earliest."""

    def __init__(self, loop: EventLoop, owner: SchedulerOwner) -> None:
        self._owner = owner
        self._clock = AlarmClock(loop, self._on_alarm)
        self._now = self._clock.now()  # the latest clock reading
        self._latest_time = Ns(0)  # see `decide.latest_time_reached`
        self._specs: dict[str, DaemonSpec] = {}
        self._next_runs: dict[str, NextRun] = {}
        # Heaps of (due time, name) for calendar and interval runs, which use different clocks.
        self._queues: tuple[list[tuple[Ns, str]], ...] = ([], [])
        self._zone: str | None = None  # for daemons without a `timezone` key
        self._zone_directory: str | None = None
        self._warned_about_zone = False
        self._time_cache: dict[tuple[str, str | None, Ns], Ns | None] = {}
        """Cached next run times, because many daemons may share a schedule."""

    def save_state(self) -> SavedTimetable:
        """Return the state that `resume` needs after a re-exec."""
        runs = {name: (run.planned, run.every, run.delay) for name, run in self._next_runs.items()}
        return {"seen": self._latest_time, "turns": runs}

    def resume(self, saved: SavedTimetable) -> None:
        """Restore the scheduled runs after a re-exec. Call `configure` first."""
        self._latest_time = saved["seen"]
        self._next_runs = {
            name: NextRun(*run) for name, run in saved["turns"].items() if name in self._specs
        }
        self._rebuild_queues()
        self._arm()

    def configure(self, spec: MasterSpec) -> None:
        """Apply a configuration. A daemon whose schedule is unchanged keeps its next run."""
        before, zone, runs = self._specs, self._zone, self._next_runs
        self._zone, self._zone_directory = _getenv(spec, "TZ"), _getenv(spec, "TZDIR")
        self._warned_about_zone = False
        self._specs = {each.name: each for each in spec.daemons if is_scheduled(each)}
        self._next_runs = {}
        self._update_clock()
        for name, daemon in self._specs.items():
            previous = before.get(name)
            is_same = previous and _schedule_settings(previous) == _schedule_settings(daemon)
            if not is_same or zone != self._zone:
                self._schedule_first(daemon, is_new=previous is None)
            elif name in runs:
                self._next_runs[name] = runs[name]
        self._rebuild_queues()
        self._arm()

    def next_run(self, name: str) -> Ns | None:
        """Return the CLOCK_REALTIME time of a daemon's next run, or None if unscheduled."""
        run = self._next_runs.get(name)
        return None if run is None else due_time(run, self._now)

    def close(self) -> None:
        """Close the alarm timer."""
        self._clock.close()

    def _on_alarm(self) -> None:
        """Report the daemons that are due and schedule their next runs."""
        self._update_clock()
        due = self._pop_due()
        for name in due:
            run = self._next_runs[name]
            overdue = self._now.wall - due_time(run, self._now)
            if overdue >= MINUTE:
                self._owner.log_line(
                    f"{name}: scheduled run is {format_duration(overdue)} "
                    "overdue; starting a single run now"
                )
            daemon = self._specs[name]
            if run.every:
                delay = _random_delay(daemon, run.every)
                self._next_runs[name] = decide.next_interval_run(run, self._now, delay)
            else:
                self._schedule_calendar(daemon, self._now.wall)
            self._enqueue(name)
        if due:
            self._owner.post_master(StartTriggered(tuple(due)))
        self._arm()

    def _pop_due(self) -> list[str]:
        due = []
        for queue, now in zip(self._queues, (self._now.wall, self._now.boot), strict=True):
            while queue and queue[0][0] <= now:
                due.append(heappop(queue)[1])
        return due

    def _enqueue(self, name: str) -> None:
        run = self._next_runs.get(name)
        if run is not None:
            heappush(self._queues[bool(run.every)], (run.planned + run.delay, name))

    def _rebuild_queues(self) -> None:
        self._queues = ([], [])
        for name in self._next_runs:
            self._enqueue(name)

    def _update_clock(self) -> None:
        """Read the clocks, and reschedule calendar runs if the wall clock was stepped."""
        before, self._now = self._now, self._clock.now()
        step = decide.clock_step(before, self._now)
        if not decide.needs_rescheduling(step):
            return
        self._latest_time = decide.latest_time_reached(self._latest_time, step, self._now)
        if not self._latest_time:
            today = strftime("%Y-%m-%d %H:%M", localtime(self._now.wall // SECOND))
            direction = "forward" if step > 0 else "back"
            self._owner.log_line(
                f"the clock was set {direction} to {today}; rescheduling without catching up on "
                "missed runs"
            )
        for name, run in tuple(self._next_runs.items()):
            if not run.every:
                self._schedule_calendar(self._specs[name], self._now.wall)
        self._rebuild_queues()

    def _schedule_first(self, daemon: DaemonSpec, *, is_new: bool) -> None:
        """Schedule the first run of a new daemon or of a changed schedule."""
        now = self._now
        if daemon.every is not None:
            first = now.boot if is_new else now.boot + daemon.every
            delay = _random_delay(daemon, daemon.every)
            self._next_runs[daemon.name] = NextRun(first, daemon.every, delay)
        elif daemon.starts_late and is_new:
            self._schedule_calendar(daemon, now.wall - now.wall % MINUTE - 1)
        else:
            self._schedule_calendar(daemon, now.wall)

    def _schedule_calendar(self, daemon: DaemonSpec, after: Ns) -> None:
        """Schedule a daemon's next calendar run later than `after`, if there is one."""
        self._next_runs.pop(daemon.name, None)
        try:
            planned = self._next_time(daemon, after)
            if planned is None:
                return
            following = self._next_time(daemon, planned) if daemon.jitter else None
        except ValueError as error:
            self._owner.log_line(f"{daemon.name}: cannot schedule the next run: {error}")
            return
        interval = None if following is None else following - planned
        self._next_runs[daemon.name] = NextRun(planned, 0, _random_delay(daemon, interval))

    def _next_time(self, daemon: DaemonSpec, after: Ns) -> Ns | None:
        candidates = [self._find_next(fields, daemon.timezone, after) for fields in daemon.at]
        return min((each for each in candidates if each is not None), default=None)

    def _load_zone(self, name: str | None) -> ZoneInfo:
        """Return the zone of a `timezone` key, or for None the zone that TZ selects."""
        from lowsuper.timers.zones import find_zone  # interval schedules save its memory

        if name is not None:
            return find_zone(name, self._zone_directory)
        try:
            return find_zone(self._zone, self._zone_directory)
        except ValueError:  # tzset(3) also falls back to UTC
            if not self._warned_about_zone:
                self._warned_about_zone = True
                self._owner.log_line(f"warning: unknown time zone TZ={self._zone!r}; using UTC")
            return find_zone("UTC")

    def _find_next(self, fields: str, zone: str | None, after: Ns) -> Ns | None:
        # As in cron(8), jobs with a fixed hour are not repeated after a small backward step.
        key = fields, zone, max(after, self._latest_time) if has_fixed_time(fields) else after
        if key not in self._time_cache:
            self._time_cache[key] = find_next(fields, key[2], self._load_zone(zone))
        return self._time_cache[key]

    def _arm(self) -> None:
        self._time_cache.clear()
        earliest = (self._next_runs[queue[0][1]] for queue in self._queues if queue)
        first = min((due_time(run, self._now) for run in earliest), default=Ns(0))
        self._clock.set_alarm(first)


def _schedule_settings(daemon: DaemonSpec) -> tuple[object, ...]:
    return daemon.at, daemon.every, daemon.timezone, daemon.jitter


def _getenv(spec: MasterSpec, name: str) -> str | None:
    values = [each.value for each in spec.env if each.name == name]
    return values[-1] if values else os.environ.get(name)


def _random_delay(daemon: DaemonSpec, interval: Ns | None) -> Ns:
    """Return a random delay that ends before the following run, which is `interval` later."""
    if not daemon.jitter:
        return 0
    import random

    return random.randrange(min(daemon.jitter, interval or daemon.jitter))  # noqa: S311
