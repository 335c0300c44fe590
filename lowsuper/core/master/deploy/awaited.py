"""Rule 3 of the plan: a serving daemon stays as it is while its new process could not start.

`rollout` acts on the result, `Replacement.awaited`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from lowsuper.core.spec.index import index_of
lazy from lowsuper.core.master.dependencies import Availability, list_missing_devices
lazy from lowsuper.core.master.states import Daemons, MasterState, Names
lazy from lowsuper.core.reload.changes import ADD, IN_PLACE, Replacement
lazy from lowsuper.core.spec.index import DaemonIndex
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def find_unproven(
    index: DaemonIndex,
    state: MasterState,
    plan: Mapping[str, Replacement],
    started: Mapping[str, DaemonSpec],
) -> set[str]:
    """Return the nodes that have yet to prove themselves."""
    unproven = {name for name, change in plan.items() if _must_prove_itself(index, change, started)}
    nodes = set[str]()
    for name in unproven | state.deployment.on_trial:
        nodes.update(index.nodes_of(name))
    return nodes


def find_hindering(
    spec: MasterSpec, state: MasterState, names: set[str], daemons: Daemons
) -> set[str]:
    """Return the nodes that would hold a start of these daemons back now."""
    index = index_of(spec)
    nodes = Availability(spec, state, daemons)
    hindering = set[str]()
    for cohort in {index.cohort_of[name] for name in names}:
        hindering.update(node for node in cohort.requires if not nodes.is_available(node))
        hindering.update(filter(nodes.is_pending, (*cohort.wants, *cohort.after)))
    return hindering


def find_interrupted(index: DaemonIndex, names: set[str], leaving: set[str]) -> set[str]:
    """Return what these daemons want or follow, and is about to stop, as for a migration.

    What they require does not count. They cannot work without it, and may hold its lock too.
    """
    nodes = set[str]()
    for name in leaving:
        nodes.update(index.nodes_of(name))
    interrupted = set[str]()
    for cohort in {index.cohort_of[name] for name in names}:
        interrupted |= nodes.intersection((*cohort.wants, *cohort.after))
    return interrupted


def _must_prove_itself(
    index: DaemonIndex, change: Replacement, started: Mapping[str, DaemonSpec]
) -> bool:
    """Return whether a dependency has to succeed before its dependents are replaced."""
    if change.name in index.oneshots:
        return change.method != IN_PLACE
    # A replica that is added to a running set leaves that set as available as it was.
    is_first = index.siblings(change.name).isdisjoint(started)
    return change.has_trial or (change.method == ADD and is_first)


def add(
    spec: MasterSpec,
    state: MasterState,
    plan: dict[str, Replacement],
    serving: set[str],
    doubtful: set[str],
) -> None:
    """Let the `serving` daemons of a plan wait for their `doubtful` nodes and missing devices."""
    index = index_of(spec)
    seen = set(doubtful)
    for name in serving:
        if devices := _list_doubtful_devices(index.by_name[name], plan[name], state):
            plan[name] = plan[name].replace(awaited=devices)
            seen.update(index.nodes_of(name))
    todo = deque(seen)
    while todo:
        node = todo.popleft()
        for name in _list_held_by(index, node, plan, serving):
            change = plan[name]
            plan[name] = change.replace(awaited=tuple(sorted((*change.awaited, node))))
            # A daemon that waits may stay as it is, so its own dependents must wait too.
            newly_doubtful = set(index.nodes_of(name)) - seen
            todo.extend(newly_doubtful)
            seen.update(newly_doubtful)


def _list_doubtful_devices(daemon: DaemonSpec, change: Replacement, state: MasterState) -> Names:
    """Return the mounts and links that may keep a daemon's new process from starting."""
    if change.method == IN_PLACE:
        return ()
    # The state of a device is unknown until a configuration that names it is active.
    known = change.started.devices if change.started else ()
    unknown = set(daemon.devices).difference(known, state.available_devices)
    return tuple(sorted(unknown.union(list_missing_devices(daemon, state))))


def _list_held_by(
    index: DaemonIndex, node: str, plan: Mapping[str, Replacement], serving: set[str]
) -> list[str]:
    """Return the daemons among `serving` whose change has to wait for a doubtful node."""
    names = []
    for cohort in index.dependents(node):
        for name in cohort.names & serving:
            change = plan[name]
            # A change in place needs no working dependency, unless it begins to require it.
            if change.method != IN_PLACE or (node in change.gained and node in cohort.requires):
                names.append(name)
    return names
