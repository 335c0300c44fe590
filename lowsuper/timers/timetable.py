"""Track the next run of each scheduled daemon and report when it is due.

The master state machine receives the report and decides whether the daemon may start.
"""

from __future__ import annotations

import os
import random
from time import localtime, strftime

from lowsuper.core.crontab import find_next, has_hour
from lowsuper.core.events import Due
from lowsuper.core.model import is_timed
from lowsuper.core.units import SECOND, Ns, format_duration
from lowsuper.timers import decide
from lowsuper.timers.clock import Clock
from lowsuper.timers.decide import MINUTE, Turn, find_due
from lowsuper.timers.zones import find_zone

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Protocol
    from zoneinfo import ZoneInfo

    from lowsuper.core.handover import SavedTimetable
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.linux.loop import Loop

    class Owner(Protocol):
        """The methods of the master that the scheduler uses."""

        def post_master(self, event: Due) -> None:
            """Queue an event for the master state machine."""

        def say_line(self, line: str) -> None:
            """Write a message to the master's log."""


class Timetable:
    """Tracks the next run of each scheduled daemon and sets an alarm for the earliest."""

    def __init__(self, loop: Loop, owner: Owner) -> None:
        self._owner = owner
        self._clock = Clock(loop, self._look)
        self._now = self._clock.now()  # the latest clock reading
        self._seen = Ns(0)  # see `decide.latest_time_reached`
        self._specs: dict[str, DaemonSpec] = {}
        self._turns: dict[str, Turn] = {}
        self._zone: str | None = None  # for daemons without a `timezone` key
        self._zone_directory: str | None = None
        self._warned_about_zone = False
        self._found: dict[tuple[str, str | None, Ns], Ns | None] = {}
        """Cached next run times, because many daemons may share a schedule."""

    def hand_over(self) -> SavedTimetable:
        """Return the state that `resume` needs after a re-exec."""
        turns = {name: (turn.planned, turn.every, turn.delay) for name, turn in self._turns.items()}
        return {"seen": self._seen, "turns": turns}

    def resume(self, known: SavedTimetable) -> None:
        """Restore the scheduled runs after a re-exec. Call `configure` first."""
        self._seen = known["seen"]
        self._turns = {
            name: Turn(*turn) for name, turn in known["turns"].items() if name in self._specs
        }
        self._arm()

    def use(self, spec: MasterSpec) -> None:
        """Apply a configuration. A daemon whose schedule is unchanged keeps its next run."""
        before, zone, turns = self._specs, self._zone, self._turns
        self._zone, self._zone_directory = _getenv(spec, "TZ"), _getenv(spec, "TZDIR")
        self._warned_about_zone = False
        self._specs = {each.name: each for each in spec.daemons if is_timed(each)}
        self._turns = {}
        self._follow_clock()
        for name, daemon in self._specs.items():
            known = before.get(name)
            if known is None or _times(known) != _times(daemon) or zone != self._zone:
                self._plan(daemon, is_new=known is None)
            elif name in turns:
                self._turns[name] = turns[name]
        self._arm()

    def next_run(self, name: str) -> Ns | None:
        """Return the CLOCK_REALTIME time of a daemon's next run, or None if unscheduled."""
        turn = self._turns.get(name)
        return None if turn is None else find_due(turn, self._now)

    def close(self) -> None:
        """Close the alarm timer."""
        self._clock.close()

    def _look(self) -> None:
        """Report the daemons that are due and schedule their next runs."""
        self._follow_clock()
        due = []
        for name, turn in tuple(self._turns.items()):
            late = self._now.wall - find_due(turn, self._now)
            if late < 0:
                continue
            due.append(name)
            if late >= MINUTE:
                self._owner.say_line(
                    f"{name}: scheduled run is {format_duration(late)} overdue; running it once now"
                )
            daemon = self._specs[name]
            if turn.every:
                self._turns[name] = decide.repeat(turn, self._now, _draw(daemon, turn.every))
            else:
                self._plan_at(daemon, self._now.wall)
        if due:
            self._owner.post_master(Due(tuple(due)))
        self._arm()

    def _follow_clock(self) -> None:
        """Read the clocks, and reschedule calendar runs if the wall clock was stepped."""
        before, self._now = self._now, self._clock.now()
        step = decide.find_step(before, self._now)
        if not decide.is_other_time(step):
            return
        self._seen = decide.find_seen(self._seen, step, self._now)
        if not self._seen:
            today = strftime("%Y-%m-%d %H:%M", localtime(self._now.wall // SECOND))
            way = "forward" if step > 0 else "back"
            line = (
                f"the clock was set {way} to {today}; rescheduling without catching up on "
                "missed runs"
            )
            self._owner.say_line(line)
        for name, turn in tuple(self._turns.items()):
            if not turn.every:
                self._plan_at(self._specs[name], self._now.wall)

    def _plan(self, daemon: DaemonSpec, *, is_new: bool) -> None:
        """Schedule the first run of a new daemon or of a changed schedule."""
        now = self._now
        if daemon.every is not None:
            first = now.boot if is_new else now.boot + daemon.every
            self._turns[daemon.name] = Turn(first, daemon.every, _draw(daemon, daemon.every))
        elif daemon.starts_late and is_new:
            self._plan_at(daemon, now.wall - now.wall % MINUTE - 1)
        else:
            self._plan_at(daemon, now.wall)

    def _plan_at(self, daemon: DaemonSpec, after: Ns) -> None:
        """Schedule a daemon's next calendar run later than `after`, if there is one."""
        self._turns.pop(daemon.name, None)
        try:
            planned = self._next_time(daemon, after)
            if planned is None:
                return
            following = self._next_time(daemon, planned) if daemon.jitter else None
        except ValueError as error:
            self._owner.say_line(f"{daemon.name}: cannot schedule the next run: {error}")
            return
        interval = None if following is None else following - planned
        self._turns[daemon.name] = Turn(planned, 0, _draw(daemon, interval))

    def _next_time(self, daemon: DaemonSpec, after: Ns) -> Ns | None:
        found = [self._find_next(fields, daemon.timezone, after) for fields in daemon.at]
        return min((each for each in found if each is not None), default=None)

    def _load_zone(self, name: str | None) -> ZoneInfo:
        """Return the zone of a `timezone` key, or for None the zone that TZ selects."""
        if name is not None:
            return find_zone(name, self._zone_directory)
        try:
            return find_zone(self._zone, self._zone_directory)
        except ValueError:  # tzset(3) also falls back to UTC
            if not self._warned_about_zone:
                self._warned_about_zone = True
                self._owner.say_line(f"warning: unknown time zone TZ={self._zone!r}; using UTC")
            return find_zone("UTC")

    def _find_next(self, fields: str, zone: str | None, after: Ns) -> Ns | None:
        # As in cron(8), jobs with a fixed hour are not repeated after a small backward step.
        key = fields, zone, max(after, self._seen) if has_hour(fields) else after
        if key not in self._found:
            self._found[key] = find_next(fields, key[2], self._load_zone(zone))
        return self._found[key]

    def _arm(self) -> None:
        self._found.clear()
        first = min((find_due(turn, self._now) for turn in self._turns.values()), default=Ns(0))
        self._clock.set_alarm(first)


def _times(daemon: DaemonSpec) -> tuple[object, ...]:
    return daemon.at, daemon.every, daemon.timezone, daemon.jitter


def _getenv(spec: MasterSpec, name: str) -> str | None:
    values = [each.value for each in spec.env if each.name == name]
    return values[-1] if values else os.environ.get(name)


def _draw(daemon: DaemonSpec, interval: Ns | None) -> Ns:
    """Return a random delay that ends before the following run, which is `interval` later."""
    if not daemon.jitter:
        return 0
    return random.randrange(min(daemon.jitter, interval or daemon.jitter))  # noqa: S311
