"""Time slicing and overload detection for the master's event queue.

An event loop iteration normally gets a short time slice, so that clients are served while a
thousand daemons start. If events keep arriving faster than the slices handle them, the queue never
empties, which blocks requests and the release of descriptors. The master is then overloaded and
applies backpressure: it handles every queued event before it accepts another, and fires only a few
timers per iteration, so that iterations stay short.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, Ns

SLICE: Ns = 5_000_000
RECOVERY = SECOND  # overload ends when no iteration has exceeded its slice for this long
EVENTS_PER_DAEMON = 4  # per restart: exit, empty cgroup, exec, readiness
OTHER_EVENTS = 32
OVERLOAD_TIMERS = 8


class EventPacer:
    """Assigns time slices and detects overload."""

    def __init__(self) -> None:
        self.is_overloaded = False
        self._slice_end: Ns | None = None  # None: no event handled in this iteration yet
        self._last_overrun: Ns = 0
        self._was_drained = True
        self._posted_before = 0  # number of events posted before the current backlog

    @property
    def max_timers(self) -> int | None:
        """The maximum number of timers to fire per iteration, or None for no limit."""
        return OVERLOAD_TIMERS if self.is_overloaded else None

    def deadline(self, now: Ns) -> Ns | None:
        """Return the end of this iteration's time slice, or None to drain the queue."""
        if self._slice_end is None:
            self._slice_end = now + SLICE
            if now - self._last_overrun >= RECOVERY:
                self.is_overloaded = False
        return None if self.is_overloaded else self._slice_end

    def end_iteration(self, now: Ns, *, is_drained: bool, posted: int, daemons: int) -> None:
        """Update the overload state at the end of an event loop iteration.

        Args:
            is_drained: The queue is empty.
            posted: The total number of events queued so far.
            daemons: The number of daemons.
        """
        if self._slice_end is not None and now >= self._slice_end:
            self._last_overrun = now
        if is_drained and self._was_drained:
            self._posted_before = posted
        elif posted - self._posted_before > EVENTS_PER_DAEMON * daemons + OTHER_EVENTS:
            self.is_overloaded = True
        self._was_drained = is_drained
        self._slice_end = None
