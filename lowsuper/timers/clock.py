"""The machine's clocks, and one alarm that also goes off when somebody sets them."""

from __future__ import annotations

from errno import ECANCELED
from time import CLOCK_BOOTTIME, CLOCK_REALTIME, clock_gettime_ns

from lowsuper.linux import native
from lowsuper.linux.loop import READ
from lowsuper.timers.decide import Moment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.units import Ns
    from lowsuper.linux.loop import Loop


class Clock:
    """Wakes the loop at a time of day, a machine that slept then when it wakes."""

    def __init__(self, loop: Loop, on_alarm: Callable[[], None]) -> None:
        """Begin without an alarm; `close` ends it."""
        self._loop, self._on_alarm = loop, on_alarm
        self._fd = native.timerfd_create(CLOCK_REALTIME)
        loop.watch(self._fd, READ, self._on_ready)

    def now(self) -> Moment:
        """Return the time."""
        return Moment(clock_gettime_ns(CLOCK_REALTIME), clock_gettime_ns(CLOCK_BOOTTIME))

    def set_alarm(self, at: Ns) -> None:
        """Call back at a time, CLOCK_REALTIME, or when the clock is set before; 0: never."""
        native.timerfd_settime(self._fd, at, wall=True)

    def _on_ready(self) -> None:
        try:
            native.timerfd_read(self._fd)
        except OSError as error:
            if error.errno != ECANCELED:  # somebody has set the clock
                raise
        self._on_alarm()

    def close(self) -> None:
        """End it."""
        self._loop.unwatch(self._fd)
        native.close(self._fd)
