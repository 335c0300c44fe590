"""The refusal of a restart after a required oneshot has failed.

A requested restart may be meant to load new code, whose migration has failed. The daemon would
either stay down or run on the old schema. Commands and watched files both obey this rule. The
restarts that follow an exit or a failed health check do not; see `dependencies.applies`.
"""

from __future__ import annotations

from lowsuper.core.daemon import Up
from lowsuper.core.master.dependencies import (
    Availability,
    applies,
    find_non_propagating,
    with_dependents,
)
from lowsuper.core.master.pending import find_serving_old_instances, replacements_of
from lowsuper.core.spec.index import index_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from lowsuper.core.master.states import Daemons, MasterState
    from lowsuper.core.spec.model import MasterSpec


def find_stopped(
    spec: MasterSpec, state: MasterState, names: Iterable[str], daemons: Daemons, *, in_turn: bool
) -> set[str]:
    """Return the daemons that a restart stops before their next run, including dependents."""
    stopped = {each.name for each in index_of(spec).select(names) if not each.overlap}
    if not in_turn:
        needed = stopped - find_non_propagating(spec, state, daemons)
        stopped.update(with_dependents(spec, state, needed, daemons))
    return stopped


class RestartGuard:
    """Judges the parts of one request for a restart."""

    def __init__(
        self, spec: MasterSpec, state: MasterState, daemons: Daemons, included: Collection[str]
    ) -> None:
        """`included` names all daemons and oneshots to which the request gives a new run."""
        self._spec = spec
        self._index = index_of(spec)
        self._state = state
        self._daemons = daemons
        self._included = frozenset(included)
        self._failed = (state.failed_oneshots & self._index.oneshots) - self._included
        self._nodes = Availability(spec, state, daemons)
        self._covered = find_serving_old_instances(state, daemons)

    def find_refusal(self, names: Collection[str], *, in_turn: bool = False) -> str:
        """Return why these daemons must not be restarted and what to do, or "" if they may be."""
        if not self._failed:
            return ""
        stopped = find_stopped(self._spec, self._state, names, self._daemons, in_turn=in_turn)
        for name in self._index.in_file_order(stopped.union(names)):
            if self._is_up(name) and (oneshot := self._find_failed_oneshot(name)):
                return (
                    f"{name} requires {oneshot}, which has failed; "
                    f"fix it and run lowsuper start {oneshot} first, or restart them together"
                )
        return ""

    def _is_up(self, name: str) -> bool:
        current = self._daemons.get(name)
        return (isinstance(current, Up) and current.ready) or name in self._covered

    def _find_failed_oneshot(self, name: str) -> str:
        """Return a failed oneshot that a daemon requires, other than through a serving daemon."""
        todo = [node for node in self._list_required(name) if self._binds(name, node)]
        for node in todo:
            members = self._index.members(node)
            if failed := members & self._failed:
                return min(failed)
            stays_available = self._nodes.is_available(node) and not members <= self._included
            # A smoke test that passed before the migration failed says nothing about the new code.
            is_stale = name in self._included and members <= self._index.oneshots
            if is_stale or not stays_available:
                todo += [each for each in self._list_required(min(members)) if each not in todo]
        return ""

    def _list_required(self, name: str) -> tuple[str, ...]:
        cohort = self._index.cohort_of.get(name)
        return () if cohort is None else cohort.requires

    def _binds(self, name: str, node: str) -> bool:
        """Return whether a dependency can be a reason not to stop a daemon."""
        if name not in self._included:
            # It is only stopped for a dependency, which is harmless if it can return.
            return applies(self._index, self._state, name, node)
        # A daemon that is still on an earlier configuration lacks the dependencies added since.
        change = replacements_of(self._state).get(name)
        is_added = change is not None and node in change.gained
        return not (is_added and name in self._state.deployment.pinned)
