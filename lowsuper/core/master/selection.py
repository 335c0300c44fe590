"""`run --only`: the daemons that are not selected count as stopped by an operator.

`MasterSpec.only` has the names as they were typed. `MasterState.selected` has the daemons that they
have matched, those that an operator has started since, and the dependencies of both. It only grows.
It also names each complete replica set, which covers the replicas that are added later.
"""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.master.states import MasterState
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import MANUAL
lazy from lowsuper.core.master.dependencies import with_dependencies
lazy from lowsuper.core.master.states import Names, NameSet
lazy from lowsuper.core.spec.model import MasterSpec


# `wait --all` and `exit-when-done` ignore such a daemon. If it is smart and still running, it is
# neither adopted nor stopped.
def is_left_out(spec: MasterSpec, state: MasterState, name: str) -> bool:
    """Return whether `--only` has left a daemon out, and nothing has started it since.

    Before the state machine has seen `spec`, pass the state that `follow` returns.
    """
    if not spec.only:
        return False
    index = index_of(spec)
    return name in index.by_name and state.selected.isdisjoint(index.nodes_of(name))


def find_left_out(spec: MasterSpec, state: MasterState) -> NameSet:
    """Return the daemons for which `is_left_out` is true."""
    if not spec.only:
        return frozenset()
    return frozenset(name for name in index_of(spec).by_name if is_left_out(spec, state, name))


def find_left_out_at_startup(spec: MasterSpec) -> NameSet:
    """Return the daemons that a new master with this configuration leaves out."""
    return find_left_out(spec, follow(spec, MasterState()))


def find_requested_manual(spec: MasterSpec) -> Names:
    """Return the manual daemons that `--only` starts.

    As with `lowsuper start`, it has to name them, or a group that consists of manual daemons.
    """
    index = index_of(spec)
    requested = set[str]()
    for name in spec.only:
        daemons = index.find_named(name)
        # Naming a manual daemon starts it.
        if all(each.start == MANUAL for each in daemons):
            requested.update(each.name for each in daemons)
    return index.in_file_order(requested)


def add(spec: MasterSpec, state: MasterState, names: Iterable[str]) -> MasterState:
    """Record that these daemons are not left out."""
    if not spec.only:
        return state
    selected = state.selected.union(names)
    complete_sets = (name for name, members in index_of(spec).sets.items() if members <= selected)
    return state.replace(selected=selected.union(complete_sets))


def follow(spec: MasterSpec, state: MasterState) -> MasterState:
    """Select what a new configuration adds to the choice, and keep its other daemons stopped."""
    if not spec.only:
        return state
    index = index_of(spec)
    candidates = find_left_out(spec, state)
    wanted = index.by_name.keys() - candidates
    wanted.update(each.name for name in spec.only for each in index.find_matching(name))
    needed = with_dependencies(spec, wanted)
    admitted = candidates.intersection(needed)
    stopped = [name for name in state.manually_stopped if name not in admitted]
    stopped += index.in_file_order(candidates.difference(admitted, stopped))
    due = (name for name in find_requested_manual(spec) if name in admitted)
    return add(spec, state, needed).replace(manually_stopped=tuple(stopped), due=(*state.due, *due))
