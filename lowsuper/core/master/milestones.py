"""The conditions that `lowsuper wait` and `lowsuper run` wait for. `verdicts` builds on them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

from lowsuper.core.daemon import Backoff, Down, Finished, Stopping, Up
from lowsuper.core.master.conditions import has_failed, has_finished, is_inactive, is_ready, run_of
from lowsuper.core.master.dependencies import find_unmet
from lowsuper.core.master.pending import find_dropped
from lowsuper.core.master.states import reuse_latest
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.base.aliases import make_alias
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master import kept
lazy from lowsuper.core.master.states import Daemons, MasterState
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def judge_launch(daemon: DaemonSpec, state: State, *, has_failed_attempt: bool) -> bool | None:
    """Return whether a daemon has started well enough for `run`, or None while that is open.

    Unlike `start`, this accepts a successful exit, ignores `min_uptime`, and waits for the retries
    that `max_restarts` grants.
    """
    if is_ready(state):
        return True
    if isinstance(state, Finished):
        return not has_failed(state)
    return False if has_failed_attempt and daemon.max_restarts is None else None


def is_gone(state: MasterState, name: str, daemons: Daemons) -> bool:
    """Return whether a daemon and its old instances have no process that a stop waits for."""
    names = (name, *_index_old_instances(state.deployment.old_instances).get(name, ()))
    return all(is_inactive(daemons.get(x)) and not kept.is_ending(state, x) for x in names)


@reuse_latest
def _index_old_instances(pairs: tuple[tuple[str, str], ...]) -> Mapping[str, list[str]]:
    aliases: dict[str, list[str]] = {}
    for name, alias in pairs:
        aliases.setdefault(name, []).append(alias)
    return aliases


def has_exited(name: str, daemons: Daemons, past: RunId | None, initial_run: RunId) -> bool:
    """Return whether the main process of the awaited run has exited.

    Args:
        past: Await the run after this one. None awaits `initial_run`.
        initial_run: The daemon's run when the wait began.
    """
    state = daemons[name]
    awaited = initial_run if past is None else past + 1
    if _was_added_again(state, past, initial_run):
        awaited = 0
    state = daemons.get(make_alias(name, awaited), state)  # `overlap` may have renamed it
    is_over = isinstance(state, Down | Finished | Backoff)
    if isinstance(state, Stopping):
        is_over = state.main_exited
    last_exited = run_of(state) if is_over else run_of(state) - 1
    return last_exited >= awaited


def is_up(state: State, past: RunId | None, initial_run: RunId, *, needs_ready: bool) -> bool:
    """Return whether a daemon is running or ready. The arguments are those of `has_exited`."""
    is_old = past is not None and run_of(state) <= past
    if is_old and not _was_added_again(state, past, initial_run):
        return False
    return is_ready(state) if needs_ready else isinstance(state, Up)


def _was_added_again(state: State, past: RunId | None, initial_run: RunId) -> bool:
    """Return whether a daemon was removed and added again, which resets its run IDs."""
    return run_of(state) < initial_run or (past is not None and past > initial_run)


def find_given_up(spec: MasterSpec, state: MasterState, daemons: Daemons) -> dict[str, str]:
    """Map each waiting daemon to a requirement that only an operator could bring back."""
    index = index_of(spec)

    def has_given_up(name: str) -> bool:
        if name not in index.by_name or is_scheduled(index.by_name[name]):
            return False
        if has_finished(daemons[name]):
            return False
        # One replica of a service is enough, whereas every oneshot of a set must complete.
        needed = (name,) if name in index.oneshots else index.siblings(name)
        return all(isinstance(daemons[each], Finished) for each in needed)

    return find_obstacles(spec, state, daemons, has_given_up)


def find_obstacles(
    spec: MasterSpec, state: MasterState, daemons: Daemons, is_obstacle: Callable[[str], bool]
) -> dict[str, str]:
    """Map waiting daemons to a direct or indirect requirement that keeps them from starting.

    Args:
        is_obstacle: Chooses among the devices, and the daemons that are not being started.
    """
    waiting = state.order.blocked | state.order.restart_waiting
    if not any(map(is_obstacle, _list_possible_obstacles(spec, state, waiting))):
        return {}  # the usual case at each step of a long start
    configured = index_of(spec).by_name
    unmet = find_unmet(spec, state, waiting, daemons)
    obstacles: dict[str, str] = {}
    dependents: dict[str, list[str]] = {}
    for name, lacking in unmet.items():
        devices = [each for each in lacking.names if each in configured[name].devices]
        for cause in (*lacking.lost, *devices):
            if cause in unmet:
                dependents.setdefault(cause, []).append(name)
            elif is_obstacle(cause):
                obstacles.setdefault(name, cause)
    queue = deque(obstacles)
    while queue:
        blocked = queue.popleft()
        for name in dependents.pop(blocked, ()):
            obstacles.setdefault(name, obstacles[blocked])
            queue.append(name)
    return obstacles


def _list_possible_obstacles(
    spec: MasterSpec, state: MasterState, waiting: frozenset[str]
) -> set[str]:
    """Return the devices and daemons that these daemons require, apart from each other."""
    index = index_of(spec)
    nodes: set[str] = set()
    for name in index.by_name.keys() & waiting:
        daemon = index.by_name[name]
        nodes.update(daemon.requires, daemon.devices)
    for dropped in find_dropped(state).values():
        nodes.update(dropped)
    return set(index.expand(nodes - waiting)) - waiting
