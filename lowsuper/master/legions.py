"""Connects the `legion` package to the master. Imported only if a legion is configured."""

from __future__ import annotations

from lowsuper.core.events import LordChanged
from lowsuper.legion.master import Legions

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Protocol

    from lowsuper.control.instance import Claim
    from lowsuper.core.events import MasterEvent
    from lowsuper.core.notes import Note
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.core.units import Ns
    from lowsuper.master.daemons import Runs
    from lowsuper.master.runtime import Runtime
    from lowsuper.process.life import Life
    from lowsuper.process.plan import Environment

    class Master(Protocol):
        """The parts of `MasterProcess` that legions use."""

        @property
        def runs(self) -> Runs:
            """The component that starts and signals daemons."""

        def say(self, note: Note) -> None:
            """Write an event to the log."""

        def say_line(self, line: str) -> None:
            """Write a line to the log."""

        def put_over(self, life: Life) -> None:
            """Release a run's resources after this event loop iteration."""


class Host:
    """Implements the master's callbacks for `legion.master`."""

    def __init__(
        self, master: Master, runtime: Runtime, supervisor: Supervisor, claim: Claim | None
    ) -> None:
        self._runs, self._runtime, self._supervisor = master.runs, runtime, supervisor
        self._claim = claim
        self.say, self.say_line, self.put_over = master.say, master.say_line, master.put_over

    def open_memory(self) -> int:
        """Open the agent's persistent promise file, or return -1. The caller closes it."""
        return -1 if self._claim is None else self._claim.open_file("legion")

    def post_master(self, event: MasterEvent) -> None:
        """Queue an event for the master state machine."""
        if isinstance(event, LordChanged):
            # The environment in the cached spawn plans names the previous leader.
            self._runs.forget_plans(event.legion)
        self._supervisor.post(event)

    def is_busy(self, legion: str) -> bool:
        """Return whether any process of a legion's daemons may still be running."""
        return self._supervisor.has_any_of(legion)

    def fence(self, legion: str, until: Ns) -> None:
        """Arrange for a legion's daemons to be killed by a CLOCK_BOOTTIME deadline."""
        self._runs.signaller.fence(lambda name: self._supervisor.legion_of(name) == legion, until)

    def hook_environment(self) -> Environment:
        """Return the base environment for legion hooks."""
        return self._runtime.surroundings.environment


def make_legions(
    master: Master, runtime: Runtime, supervisor: Supervisor, claim: Claim | None
) -> Legions:
    """Create the manager of the master's legions."""
    return Legions(
        runtime.loop,
        runtime.spawner,
        runtime.children,
        Host(master, runtime, supervisor, claim),
        null_fd=runtime.null_fd,
        limits=runtime.limits,
    )
