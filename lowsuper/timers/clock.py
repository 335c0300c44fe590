"""Read the system clocks, and provide an alarm that also fires when the clock is set."""

from __future__ import annotations

from collections.abc import Callable
from errno import ECANCELED
from time import CLOCK_BOOTTIME, CLOCK_REALTIME, clock_gettime_ns

from lowsuper.linux import native
from lowsuper.linux.loop import READ
from lowsuper.timers.decide import ClockReading
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.linux.loop import EventLoop


class AlarmClock:
    """A wall-clock alarm. If it expires during system suspend, it fires on resume."""

    def __init__(self, loop: EventLoop, on_alarm: Callable[[], None]) -> None:
        """Create a disarmed timerfd and register it with the event loop."""
        self._loop = loop
        self._on_alarm = on_alarm
        self._fd = native.timerfd_create(CLOCK_REALTIME)
        loop.watch(self._fd, READ, self._on_ready)

    def now(self) -> ClockReading:
        """Return the current CLOCK_REALTIME and CLOCK_BOOTTIME values."""
        return ClockReading(clock_gettime_ns(CLOCK_REALTIME), clock_gettime_ns(CLOCK_BOOTTIME))

    def set_alarm(self, at: Ns) -> None:
        """Set the alarm to a CLOCK_REALTIME time, or disarm it with 0."""
        native.timerfd_settime(self._fd, at, wall=True)

    def _on_ready(self) -> None:
        try:
            native.timerfd_read(self._fd)
        except OSError as error:
            if error.errno != ECANCELED:  # ECANCELED means that the clock was set
                raise
        self._on_alarm()

    def close(self) -> None:
        """Unregister and close the timerfd."""
        self._loop.close_fd(self._fd)
