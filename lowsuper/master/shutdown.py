"""A full shutdown, which also stops the smart daemons that normally outlive the master."""

from __future__ import annotations

from collections.abc import Collection, Container

from lowsuper.core.events import ControlCommand
from lowsuper.core.master import is_inactive
from lowsuper.core.master.states import ENDED, STOP, STOPPING
lazy from lowsuper.core.supervisor import Supervisor
lazy from lowsuper.linux.loop import EventLoop

TIMER = "ending"


class OrderedShutdown:
    """Stops the daemons, including smart ones, in dependency order, and then the master."""

    def __init__(
        self,
        loop: EventLoop,
        supervisor: Supervisor,
        requester: str,
        *,
        keep_running: Collection[str] = (),
        stop_last: Container[str] = (),
    ) -> None:
        """Start the shutdown. Call `poll` after each event loop iteration.

        Args:
            requester: The origin of the request, for log messages.
            keep_running: The names of smart daemons that must not be stopped, even as dependents.
            stop_last: The names of daemons that are stopped only after all the others.
        """
        self._loop = loop
        self._supervisor = supervisor
        self._requester = requester
        self._spared = tuple(keep_running)
        self._stages: list[tuple[str, ...]] = []  # the groups of daemons that are yet to be stopped
        self._stopping: tuple[str, ...] = ()
        specs = supervisor.specs
        names = [name for name in specs if name not in keep_running]
        has_smart = any(specs[name].pidfile is not None for name in names)
        # When a container ends, the shutdown itself stops smart daemons, after the plain ones.
        if has_smart and supervisor.master.smart_fate != STOP:
            first = tuple(name for name in names if name not in stop_last)
            last = tuple(name for name in names if name in stop_last)
            self._stages = [stage for stage in (first, last) if stage]
        self._advance()

    def poll(self) -> None:
        """Continue once the daemons of the current stage have stopped."""
        states = self._supervisor.states
        if any(each.name in self._stopping for each in self._supervisor.master.kept):
            return
        active = [name for name in self._stopping if not is_inactive(states.get(name))]
        # This iteration's events are already processed, so use a timer to force another.
        if self._stopping and not active:
            self._loop.set_timer(TIMER, self._loop.now(), self._advance)
        elif self._has_started_again(active):
            self._loop.set_timer(TIMER, self._loop.now(), self._stop_stage)

    def _has_started_again(self, active: Collection[str]) -> bool:
        """Return whether only daemons remain that another request has started since their stop."""
        master = self._supervisor.master
        if not active or master.phase in (STOPPING, ENDED):
            return False
        has_oneshot = any(self._supervisor.specs[name].kind == "oneshot" for name in active)
        return not has_oneshot and {*active}.isdisjoint(master.manually_stopped)

    def _advance(self) -> None:
        """Stop the daemons of the next stage or, after the last one, the master."""
        if self._stages:
            self._stopping = self._stages.pop(0)
            self._stop_stage()
        else:
            self._stopping = ()
            self._supervisor.post(ControlCommand("shutdown", (), self._requester))

    def _stop_stage(self) -> None:
        stop = ControlCommand(
            "stop", self._stopping, self._requester, callers=self._spared, is_final=True
        )
        self._supervisor.post(stop)
