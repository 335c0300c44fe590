"""The master's optional features: statistics, legions, schedules and socket activation.

A subsystem is imported and created when a configuration first needs it. It then stays, and receives
every later configuration.
"""

from __future__ import annotations

from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.model import ON_DEMAND, is_timed
from lowsuper.process.user import resolve_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from lowsuper.control.instance import Claim
    from lowsuper.core.daemon import State
    from lowsuper.core.handover import SavedLegions, SavedSubsystems
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.core.units import Ns
    from lowsuper.legion.master import Legions
    from lowsuper.master import legions
    from lowsuper.master.runtime import Runtime
    from lowsuper.process import activation
    from lowsuper.process.activation import Activation
    from lowsuper.process.plan import Environment
    from lowsuper.stats import server
    from lowsuper.stats.server import Stats
    from lowsuper.timers.timetable import Timetable

    class Master(legions.Master, server.Master, activation.Owner, Protocol):
        """The parts of `MasterProcess` that the optional subsystems use."""


class Subsystems:
    """Creates the optional subsystems on demand, and forwards changes to them."""

    legions: Legions | None = None
    _stats: Stats | None = None
    _timetable: Timetable | None = None
    _activation: Activation | None = None
    _supervisor: Supervisor

    def __init__(self, master: Master, runtime: Runtime, claim: Claim | None) -> None:
        self._master, self._runtime, self._claim = master, runtime, claim

    # The configuration.

    def watch_calls(self, spec: MasterSpec) -> None:
        """Configure socket activation. Call this before obsolete sockets are closed."""
        if self._activation is None:
            if not any(each.start == ON_DEMAND for each in spec.daemons):
                return
            from lowsuper.process.activation import Activation

            master = self._master
            self._activation = Activation(self._runtime.loop, master, master.runs.starter)
            master.runs.starter.activation = self._activation
        self._activation.use(spec)

    def serve_stats(self, spec: MasterSpec) -> None:
        """Open or update the stats and metrics sockets, if configured.

        Raises:
            LowsuperError: A socket cannot be opened.
        """
        if spec.stats is None and spec.metrics is None and self._stats is None:
            return
        stats = self._stats or self._make_stats()
        try:
            stats.use(spec, _find_owner(spec))
        except KernelError:
            if self._stats is None:
                stats.close()
            raise
        self._stats = stats

    def _make_stats(self) -> Stats:
        from lowsuper.stats.server import Stats

        runtime, master = self._runtime, self._master
        return Stats(
            runtime.loop, master, lambda: self._supervisor, runtime.watcher, master.say_line
        )

    def bind(self, supervisor: Supervisor) -> None:
        """Set the supervisor that holds the states of the daemons."""
        self._supervisor = supervisor

    def begin(self, spec: MasterSpec) -> None:
        """Start the legions and the schedule of the first configuration."""
        self._use_legions(spec, None)
        self._use_timetable(spec)

    def use(self, spec: MasterSpec) -> None:
        """Apply a new configuration to every subsystem except socket activation."""
        try:
            self.serve_stats(spec)
        except (LowsuperError, OSError) as error:
            self._master.say_line(str(error))
        self._runtime.attempt(
            lambda: self._use_legions(spec, None), lambda: self._use_timetable(spec)
        )

    def _use_legions(self, spec: MasterSpec, known: SavedLegions | None) -> None:
        if self.legions is None:
            if not spec.legions and known is None:
                return
            from lowsuper.master.legions import make_legions

            self.legions = make_legions(self._master, self._runtime, self._supervisor, self._claim)
            if known is not None:
                self.legions.resume(spec, known)
                return
        self.legions.use(spec)

    def _use_timetable(self, spec: MasterSpec) -> None:
        if self._timetable is None:
            if not any(map(is_timed, spec.daemons)):
                return
            from lowsuper.timers.timetable import Timetable

            self._timetable = Timetable(self._runtime.loop, self._master)
        self._timetable.use(spec)

    # Updates and queries.

    def moved(self, name: str, state: State) -> None:
        """Notify socket activation and legions that a daemon has changed state."""
        if self._activation is not None:
            self._activation.moved(name)
        if self.legions is not None:
            legion = self._supervisor.legion_of(name)
            if legion is not None:
                self.legions.moved(legion)

    def end_turn(self) -> None:
        """Update socket activation and legions at the end of an event loop iteration."""
        supervisor, activation, legions = self._supervisor, self._activation, self.legions
        attempt = self._runtime.attempt
        if activation is not None and supervisor.is_settled:
            attempt(lambda: activation.follow(supervisor.states, supervisor.master.held))
        if legions is not None:
            attempt(lambda: legions.follow(supervisor.master.phase))

    def next_run(self, name: str) -> Ns | None:
        """Return the CLOCK_REALTIME time of a daemon's next scheduled run, or None."""
        if self._timetable is None or name in self._supervisor.master.held:
            return None
        return self._timetable.next_run(name)

    def legion_deadline(self, legion: str) -> Ns:
        """Return when this node's leadership expires (CLOCK_BOOTTIME), or 0 for no limit."""
        legions = self.legions
        return 0 if legions is None else legions.until_of(legion)

    def legion_environment(self, spec: DaemonSpec, environment: Environment) -> Environment:
        """Return a daemon's environment with its legion's variables added."""
        legions = self.legions
        return environment if legions is None else legions.adapt(spec, environment)

    # Re-exec: see `master.restore`.

    def hand_over(self) -> SavedSubsystems:
        """Return the state for the `resume_*` methods of the next program."""
        return {
            "timetable": None if self._timetable is None else self._timetable.hand_over(),
            "legions": None if self.legions is None else self.legions.hand_over(),
            "stats": {} if self._stats is None else self._stats.hand_over(),
            "idle": {} if self._activation is None else self._activation.hand_over(),
        }

    def resume_legions(self, spec: MasterSpec, saved: SavedSubsystems) -> None:
        """Take over the legion agent."""
        if saved["legions"] is not None:
            self._use_legions(spec, saved["legions"])

    def resume_timetable(self, spec: MasterSpec, saved: SavedSubsystems) -> None:
        """Restore the times of the scheduled runs."""
        self._use_timetable(spec)
        if self._timetable is not None and saved["timetable"] is not None:
            self._timetable.resume(saved["timetable"])

    def resume_idle(self, saved: SavedSubsystems) -> None:
        """Restore the `idle_stop` deadlines. Call `configure_activation` first."""
        if self._activation is not None:
            self._activation.resume(saved["idle"])

    def resume_stats(self, spec: MasterSpec, saved: SavedSubsystems) -> None:
        """Take over the stats and metrics sockets."""
        if saved["stats"] or spec.stats is not None or spec.metrics is not None:
            self._stats = self._make_stats()
            self._stats.resume(spec, _find_owner(spec), saved["stats"])

    # Shutdown.

    def close(self, run_turn: Callable[[], None]) -> None:
        """Close every subsystem except statistics, which stay available during shutdown.

        `run_iteration` drives the event loop while the master leaves its legions.
        """
        legions, attempt = self.legions, self._runtime.attempt
        if legions is not None:
            attempt(lambda: legions.finish(run_turn))
        if self._timetable is not None:
            attempt(self._timetable.close)
        if self._activation is not None:
            attempt(self._activation.close)

    def close_stats(self) -> None:
        """Close the stats and metrics sockets."""
        if self._stats is not None:
            self._runtime.attempt(self._stats.close)


def _find_owner(spec: MasterSpec) -> tuple[int, int]:
    """Return the user and group for the master's socket files; -1 leaves them unchanged."""
    identity = resolve_master(spec)
    return (-1, -1) if identity is None else (identity.uid, identity.gid)
