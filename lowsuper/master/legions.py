"""Connects the `legion` package to the master. Imported only if a legion is configured."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from time import monotonic_ns

from lowsuper.core.events import LordChanged
from lowsuper.core.master import is_inactive
from lowsuper.core.master.states import START
from lowsuper.legion.master import LegionManager
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.events import MasterEvent
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.legion.messages import Vacancy
lazy from lowsuper.master.context import MasterContext
lazy from lowsuper.master.daemons.manager import DaemonRunner


class LegionCallbacks:
    """Implements the master's callbacks for `legion.master`."""

    def __init__(
        self, context: MasterContext, runs: DaemonRunner, on_vacancy: Callable[[Vacancy], None]
    ) -> None:
        self._on_vacancy = on_vacancy
        self._runs = runs
        self._supervisor = context.supervisor
        self._instance_lock = context.instance_lock

    def open_promise_file(self) -> int:
        """Open the agent's persistent promise file, or return -1. The caller closes it."""
        return -1 if self._instance_lock is None else self._instance_lock.open_file("legion")

    def post_master(self, event: MasterEvent) -> None:
        """Queue an event for the master state machine."""
        if isinstance(event, LordChanged):
            # The environment in the cached spawn plans names the previous leader.
            self._runs.invalidate_plans(event.legion)
        self._supervisor.post(event)

    def finish_event(self) -> None:
        """Complete the event that the end of a time slice has interrupted."""
        self._supervisor.finish_event()

    def record_lords(self, lords: Mapping[str, str]) -> None:
        """Record the UUID of each legion's lord, or "" if none is known."""
        self._supervisor.evidence.observe_lords(lords, monotonic_ns())

    def report_vacancy(self, vacancy: Vacancy) -> None:
        """Report the scheduled runs that were due while a legion may have had no lord."""
        self._on_vacancy(vacancy)

    def is_busy(self, legion: str) -> bool:
        """Return whether any process of a legion's daemons may still be running."""
        return self._supervisor.has_active_daemons(legion)

    def list_active(self) -> list[DaemonSpec]:
        """Return the specifications with which the active daemons were started."""
        states = self._supervisor.states
        return [x for x in self._supervisor.specs.values() if not is_inactive(states[x.name])]

    def is_preparing(self) -> bool:
        """Return whether a startup or reload cannot start daemons yet."""
        return not self._supervisor.is_drained or START in self._supervisor.master.tasks

    def stop_listening(self, legion: str) -> None:
        """Refuse connections on the sockets that only a legion uses, so clients try the lord."""
        specs = self._supervisor.specs.values()
        own = {x.endpoint for each in specs if each.legion == legion for x in each.listen}
        shared = {x.endpoint for each in specs if each.legion != legion for x in each.listen}
        if own - shared:
            # This affects only TCP. Connections to a Unix socket are still queued.
            self._runs.resources.listen_sockets.stop_listening(own - shared)

    def fence(self, legion: str, until: Ns) -> None:
        """Have a legion's daemons and commands killed by a CLOCK_BOOTTIME deadline."""
        if self._runs.commands is not None:
            self._runs.commands.fence(legion, until)
        self._runs.signaller.fence(lambda name: self._supervisor.legion_of(name) == legion, until)


def create_legions(
    context: MasterContext, runs: DaemonRunner, on_vacancy: Callable[[Vacancy], None]
) -> LegionManager:
    """Create the manager of the master's legions."""
    return LegionManager(context, LegionCallbacks(context, runs, on_vacancy))
