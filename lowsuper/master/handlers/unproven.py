"""The starts of `apply` that have not succeeded yet, which a repeated `apply` waits for again."""

from __future__ import annotations

from lowsuper.core.daemon import Down, Finished, Up
from lowsuper.core.master import find_pending
from lowsuper.core.master.conditions import has_failed
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.saved_state import SavedUnproven
lazy from lowsuper.core.supervisor import Supervisor


class UnprovenStarts:
    """Follows each daemon that an apply starts, until it is up or stopped."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._old_runs: dict[str, RunId] = {}
        self._started: set[str] = set()  # they have been up, but their trial may continue

    def add(self, runs: dict[str, RunId]) -> tuple[set[str], dict[str, RunId]]:
        """Record the old runs of the daemons that an apply affects.

        Returns:
            The daemons that are left from earlier applies, and the runs of those that it starts.
        """
        configured = index_of(self._supervisor.spec).by_name
        stopped = frozenset(self._supervisor.master.manually_stopped)
        earlier = {
            name: run
            for name, run in self._old_runs.items()
            if name in configured and name not in stopped and self._is_unresolved(name)
            if not is_scheduled(configured[name])  # it has become a job, and awaits its time
        }
        runs = {name: run for name, run in runs.items() if name not in stopped}
        self._old_runs = earlier | runs
        self._started &= earlier.keys() - runs.keys()
        states = self._supervisor.states
        for name in runs.keys() & states.keys():
            self.on_state_change(name, states[name])  # a fast start may be over already
        return {*earlier}, runs

    def on_state_change(self, name: str, state: State) -> None:
        """Forget a daemon once its start and its trial have succeeded."""
        if name not in self._old_runs:
            return
        if state.run > self._old_runs[name] and _has_started(state):
            self._started.add(name)
        if name in self._started and not find_pending(self._supervisor.master, name).rollout:
            del self._old_runs[name]

    def save_state(self) -> SavedUnproven:
        """Return the state for a re-exec."""
        return {"runs": self._old_runs, "started": sorted(self._started)}

    def resume(self, saved: SavedUnproven) -> None:
        """Take over the result of the previous program's `save_state`."""
        self._old_runs = saved["runs"]
        self._started = set(saved["started"])

    def _is_unresolved(self, name: str) -> bool:
        pending = find_pending(self._supervisor.master, name)
        state = self._supervisor.states[name]
        if (
            pending.start
            or name in self._supervisor.master.deployment.pinned
            or pending.rollout == "active"
        ):
            return True
        return not (isinstance(state, Down) or _has_started(state))


def _has_started(state: State) -> bool:
    """Return whether a daemon has been ready for `min_uptime`, or has finished successfully."""
    if isinstance(state, Up):
        return state.ready and not state.confirm_at
    return isinstance(state, Finished) and not has_failed(state)
