"""The legions of a master, and what they ask of it; only a master that has some imports this."""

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
        """The master's process: see `master.process`."""

        @property
        def runs(self) -> Runs:
            """The daemons that run."""

        def say(self, note: Note) -> None:
            """Tell the operator."""

        def say_line(self, line: str) -> None:
            """Tell the operator something that no machine has decided."""

        def put_over(self, life: Life) -> None:
            """Release a life after this turn."""


class Host:
    """What legions ask of the master: see `legion.master`."""

    def __init__(
        self, master: Master, runtime: Runtime, supervisor: Supervisor, claim: Claim | None
    ) -> None:
        """Speak for a master; `claim` has the place for what the agent has promised."""
        self._runs, self._runtime, self._supervisor = master.runs, runtime, supervisor
        self._claim = claim
        self.say, self.say_line, self.put_over = master.say, master.say_line, master.put_over

    def open_memory(self) -> int:
        """Return a file that outlives the master, which the caller closes; -1: no place."""
        return -1 if self._claim is None else self._claim.open_file("legion")

    def post_master(self, event: MasterEvent) -> None:
        """Queue an event for the master machine."""
        if isinstance(event, LordChanged):
            # What a daemon's environment says of the lord is made again.
            self._runs.forget_plans(event.legion)
        self._supervisor.post(event)

    def is_busy(self, legion: str) -> bool:
        """Return whether anything of a legion's daemons may be there."""
        return self._supervisor.has_any_of(legion)

    def fence(self, legion: str, until: Ns) -> None:
        """See that nothing of a legion's daemons is left at `until`, CLOCK_BOOTTIME."""
        self._runs.signaller.fence(lambda name: self._supervisor.legion_of(name) == legion, until)

    def hook_environment(self) -> Environment:
        """Return the environment of hooks."""
        return self._runtime.surroundings.environment


def make_legions(
    master: Master, runtime: Runtime, supervisor: Supervisor, claim: Claim | None
) -> Legions:
    """Return what takes the legions of a configuration; see `Host`."""
    return Legions(
        runtime.loop,
        runtime.spawner,
        runtime.children,
        Host(master, runtime, supervisor, claim),
        null_fd=runtime.null_fd,
        limits=runtime.limits,
    )
