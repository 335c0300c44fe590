"""The oneshots that run again before a daemon gets an edited `envfile` or `credential`.

A mistyped password thus fails a smoke test, and not the daemon that serves.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

from lowsuper.core.master.deploy.plan import can_revert
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.master.states import MasterState
lazy from lowsuper.core.spec.index import DaemonIndex
lazy from lowsuper.core.spec.model import MasterSpec


def list_held_back(spec: MasterSpec, state: MasterState) -> list[str]:
    """Return the daemons that a failure keeps from their files, and that `apply` tries again."""
    owners = (name for name, _ in state.deployment.old_instances)
    names = state.deployment.pinned.union(owners, state.order.blocked)
    return [each.name for each in index_of(spec).select(names) if can_revert(each, spec)]


def select_oneshots(
    spec: MasterSpec, files: Mapping[str, set[str]], list_unseen: Callable[[str], set[str]]
) -> set[str]:
    """Return the required oneshots that read a file of these daemons, and have not seen its edit.

    The oneshots in between are included, since a completed one would not hold its dependents back.

    Args:
        files: The files of each daemon that is deployed.
        list_unseen: Returns the files that have changed since a oneshot's last start.
    """
    index = index_of(spec)
    selected = set()
    for name, paths in files.items():
        dependents = _map_dependents(index, name)
        todo = [each for each in dependents if not paths.isdisjoint(list_unseen(each))]
        found = set()
        while todo:
            oneshot = todo.pop()
            if oneshot != name and oneshot not in found:
                found.add(oneshot)
                todo += dependents[oneshot]
        selected |= found
    return selected


def _map_dependents(index: DaemonIndex, daemon: str) -> dict[str, list[str]]:
    """Map the oneshots that a daemon requires, even through others, to those that require them."""
    dependents: dict[str, list[str]] = {}
    todo = deque((daemon,))
    while todo:
        name = todo.popleft()
        required = index.cohort_of[name].requires if name in index.cohort_of else ()
        for oneshot in index.select(index.oneshots.intersection(index.expand(required))):
            if is_scheduled(oneshot):
                continue
            if oneshot.name not in dependents:
                todo.append(oneshot.name)
            dependents.setdefault(oneshot.name, []).append(name)
    return dependents
