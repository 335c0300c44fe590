"""A full shutdown, which also stops the smart daemons that normally outlive the master."""

from __future__ import annotations

from lowsuper.core.events import ControlCommand
from lowsuper.core.master import is_inactive
from lowsuper.core.master.states import STOP

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.core.supervisor import Supervisor
    from lowsuper.linux.loop import EventLoop

TIMER = "ending"


class OrderedShutdown:
    """Stops the daemons, including smart ones, in dependency order, and then the master."""

    def __init__(
        self,
        loop: EventLoop,
        supervisor: Supervisor,
        requester: str,
        *,
        keep_running: Iterable[str] = (),
    ) -> None:
        """Start the shutdown. Call `poll` after each event loop iteration.

        Args:
            requester: The origin of the request, for log messages.
            keep_running: The names of smart daemons that must not be stopped.
        """
        self._loop, self._supervisor, self._requester = loop, supervisor, requester
        specs, excluded = supervisor.specs, {*keep_running}
        self._names = tuple(name for name in specs if name not in excluded)
        self._is_finished = False
        has_smart = any(specs[name].pidfile is not None for name in self._names)
        # When a container ends, the shutdown itself stops smart daemons, after the plain ones.
        if has_smart and supervisor.master.smart_fate != STOP:
            supervisor.post(ControlCommand("stop", self._names, requester))
        else:
            self._finish()

    def poll(self) -> None:
        """Stop the master once all selected daemons have stopped."""
        states = self._supervisor.states
        if not self._is_finished and all(
            name not in states or is_inactive(states[name]) for name in self._names
        ):
            # This iteration's events are already processed, so use a timer to force another.
            self._loop.set_timer(TIMER, self._loop.now(), self._finish)

    def _finish(self) -> None:
        self._is_finished = True
        self._supervisor.post(ControlCommand("shutdown", (), self._requester))
