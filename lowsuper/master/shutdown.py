"""A full shutdown, which also stops the smart daemons that normally outlive the master."""

from __future__ import annotations

from lowsuper.core.events import Asked
from lowsuper.core.master import is_idle

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.core.supervisor import Supervisor
    from lowsuper.linux.loop import Loop

TIMER = "(ending)"  # no daemon can have this name


class Ending:
    """Stops the daemons, including smart ones, in dependency order, and then the master."""

    def __init__(
        self, loop: Loop, supervisor: Supervisor, who: str, *, stays: Iterable[str] = ()
    ) -> None:
        """Start the shutdown. Call `poll` after each event loop iteration.

        Args:
            requester: The origin of the request, for log messages.
            keep_running: The names of smart daemons that must not be stopped.
        """
        self._loop, self._supervisor, self._who = loop, supervisor, who
        specs, left = supervisor.specs, {*stays}
        self._names = tuple(name for name in specs if name not in left)
        self._is_over = False
        if any(specs[name].pidfile is not None for name in self._names):
            supervisor.post(Asked("stop", self._names, who))
        else:
            self._finish()

    def look(self) -> None:
        """Stop the master once all selected daemons have stopped."""
        states = self._supervisor.states
        if not self._is_over and all(
            name not in states or is_idle(states[name]) for name in self._names
        ):
            # This iteration's events are already processed, so use a timer to force another.
            self._loop.set_timer(TIMER, self._loop.now(), self._finish)

    def _finish(self) -> None:
        self._is_over = True
        self._supervisor.post(Asked("shutdown", (), self._who))
