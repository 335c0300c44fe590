"""Disabled daemons: a manual stop that only `enable` lifts.

`MasterState.disabled` is a copy of the stored record. It may name replica sets, and daemons that
are not configured at present.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.replicas import replica_set_of
lazy from lowsuper.core.base.wildcards import matches
lazy from lowsuper.core.master.states import MasterState, Names
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def is_disabled(daemon: DaemonSpec, disabled: Container[str]) -> bool:
    """Return whether a daemon or its replica set is among the disabled names."""
    return daemon.name in disabled or replica_set_of(daemon) in disabled


def keep_stopped(spec: MasterSpec, state: MasterState) -> MasterState:
    """Mark every disabled daemon as stopped manually."""
    if not state.disabled:
        return state
    disabled = frozenset(state.disabled)
    names = (each.name for each in spec.daemons if is_disabled(each, disabled))
    return state.replace(manually_stopped=tuple(dict.fromkeys((*state.manually_stopped, *names))))


def add(
    spec: MasterSpec, disabled: Iterable[str], names: Container[str], typed: Container[str]
) -> Names:
    """Add daemons to the disabled names. A `typed` replica set also covers future replicas."""
    added = (
        replica_set_of(each) if each.replica and replica_set_of(each) in typed else each.name
        for each in spec.daemons
        if each.name in names
    )
    return tuple(sorted({*disabled, *added}))


def remove(spec: MasterSpec, disabled: Iterable[str], names: frozenset[str], typed: Names) -> Names:
    """Remove daemons from the disabled names. The other replicas of their sets stay disabled.

    A `typed` pattern or replica set also covers the names that are not configured at present.
    """
    configured = {name for each in spec.daemons for name in (each.name, replica_set_of(each))}
    before = frozenset(x for x in disabled if x in configured or not _is_covered(x, typed))
    sets = before & {replica_set_of(each) for each in spec.daemons if each.name in names}
    siblings = {each.name for each in spec.daemons if replica_set_of(each) in sets}
    return tuple(sorted((before | siblings) - sets - names))


def _is_covered(name: str, typed: Names) -> bool:
    replica_set, _, number = name.rpartition("-")
    return (number.isdigit() and replica_set in typed) or any(matches(each, name) for each in typed)


def find_blocked(spec: MasterSpec, disabled: Names) -> dict[str, str]:
    """Map each daemon that cannot start to the disabled daemon that is the cause."""
    names = frozenset(disabled)
    blocked = {each.name: each.name for each in spec.daemons if is_disabled(each, names)}
    index = index_of(spec)
    todo = list(blocked)
    for name in todo:
        for node in index.nodes_of(name):
            if index.members(node) <= blocked.keys():  # one replica of a set is enough
                cohorts = (each for each in index.dependents(node) if node in each.requires)
                others = sorted({n for each in cohorts for n in each.names if n not in blocked})
                blocked |= dict.fromkeys(others, blocked[name])
                todo += others
    return blocked
