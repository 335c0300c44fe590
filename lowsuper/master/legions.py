"""Connects the `legion` package to the master. Imported only if a legion is configured."""

from __future__ import annotations

from lowsuper.core.events import LordChanged
from lowsuper.legion.master import LegionManager

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Protocol

    from lowsuper.control.instance_lock import InstanceLock
    from lowsuper.core.base.units import Ns
    from lowsuper.core.events import MasterEvent
    from lowsuper.core.report.log_events import LogEvent
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.master.daemons import DaemonRunner
    from lowsuper.master.runtime import ProcessRuntime
    from lowsuper.process.daemon_run import DaemonRun
    from lowsuper.process.plan import Environment

    class LegionOwner(Protocol):
        """The parts of `MasterProcess` that legions use."""

        @property
        def runs(self) -> DaemonRunner:
            """The component that starts and signals daemons."""

        def log_event(self, event: LogEvent) -> None:
            """Write an event to the log."""

        def log_line(self, line: str) -> None:
            """Write a line to the log."""

        def defer_release(self, daemon_run: DaemonRun) -> None:
            """Release a run's resources after this event loop iteration."""


class LegionCallbacks:
    """Implements the master's callbacks for `legion.master`."""

    def __init__(
        self,
        master: LegionOwner,
        runtime: ProcessRuntime,
        supervisor: Supervisor,
        instance_lock: InstanceLock | None,
    ) -> None:
        self._runs, self._runtime, self._supervisor = master.runs, runtime, supervisor
        self._instance_lock = instance_lock
        self.log_event, self.log_line, self.defer_release = (
            master.log_event,
            master.log_line,
            master.defer_release,
        )

    def open_promise_file(self) -> int:
        """Open the agent's persistent promise file, or return -1. The caller closes it."""
        return -1 if self._instance_lock is None else self._instance_lock.open_file("legion")

    def post_master(self, event: MasterEvent) -> None:
        """Queue an event for the master state machine."""
        if isinstance(event, LordChanged):
            # The environment in the cached spawn plans names the previous leader.
            self._runs.invalidate_plans(event.legion)
        self._supervisor.post(event)

    def is_busy(self, legion: str) -> bool:
        """Return whether any process of a legion's daemons may still be running."""
        return self._supervisor.has_active_daemons(legion)

    def fence(self, legion: str, until: Ns) -> None:
        """Arrange for a legion's daemons to be killed by a CLOCK_BOOTTIME deadline."""
        self._runs.signaller.fence(lambda name: self._supervisor.legion_of(name) == legion, until)

    def hook_environment(self) -> Environment:
        """Return the base environment for legion hooks."""
        return self._runtime.exec_context.environment


def create_legions(
    master: LegionOwner,
    runtime: ProcessRuntime,
    supervisor: Supervisor,
    instance_lock: InstanceLock | None,
) -> LegionManager:
    """Create the manager of the master's legions."""
    return LegionManager(
        runtime.loop,
        runtime.spawner,
        runtime.children,
        LegionCallbacks(master, runtime, supervisor, instance_lock),
        null_fd=runtime.null_fd,
        limits=runtime.limits,
    )
