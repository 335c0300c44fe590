"""Start and stop ordering based on `requires`, `wants` and `after`.

A daemon starts when its `requires` dependencies are ready, and its `wants` and `after` dependencies
are ready or have failed. A daemon stopped along with a required dependency starts again when that
dependency does. Daemons stop in reverse order. Without these keys, all daemons start and stop
concurrently.
"""

from __future__ import annotations

from lowsuper.core.base.signals import exit_code
from lowsuper.core.daemon import Backoff, CheckingPidfile, Down, Finished, Stopping, Up
from lowsuper.core.daemon.states import DONE, DOWN, FAILED
from lowsuper.core.events import (
    DependenciesReady,
    Dispatch,
    Log,
    Reload,
    ResetFailures,
    Start,
    Stop,
    Terminate,
)
from lowsuper.core.master import replicas
from lowsuper.core.master.index import index_of
from lowsuper.core.master.states import (
    BOOTING,
    ENDED,
    RELOADING,
    RUNNING,
    START,
    STOPPING,
    MasterState,
)
from lowsuper.core.report.log_events import DependencyUnavailable
from lowsuper.core.spec.model import ON_DEMAND, is_scheduled, starts_with_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def without(names: Names, name: str) -> Names:
    """Remove a name. With thousands of names, this is much faster than a comprehension."""
    while name in names:
        position = names.index(name)
        names = names[:position] + names[position + 1 :]
    return names


def is_ordered(daemon: DaemonSpec) -> bool:
    """Return whether a daemon's start depends on other daemons."""
    if daemon.devices:
        return len({*daemon.requires, *daemon.wants, *daemon.after}) > len(daemon.devices)
    return bool(daemon.requires or daemon.wants or daemon.after)


def has_order(spec: MasterSpec) -> bool:
    """Return whether any daemon's start depends on other daemons."""
    return any(map(is_ordered, spec.daemons))


def find_unmet_devices(daemon: DaemonSpec, state: MasterState) -> Names:
    """Return the mounts and links that currently prevent a daemon from starting."""
    if not daemon.devices:
        return ()
    return tuple(
        name
        for name in daemon.devices
        if name in state.pending_devices
        or (name in daemon.requires and name not in state.available_devices)
    )


def find_waiting(spec: MasterSpec, state: MasterState) -> frozenset[str]:
    """Return the daemons that the master is going to start automatically.

    During startup and reload, this includes daemons that have not been queued yet.
    """
    waiting = frozenset((*state.waiting, *state.restart_waiting))
    if state.phase not in (BOOTING, RELOADING):
        return waiting
    return waiting.union(
        daemon.name
        for daemon in spec.daemons
        if daemon.name not in state.manually_stopped
        and daemon.legion in (None, *state.lord_of)
        and starts_with_master(daemon)
    )


def is_ready(state: State) -> bool:
    """Return whether a daemon is running and ready, or is a completed oneshot."""
    if isinstance(state, Up):
        return state.ready
    return has_finished(state)


def has_finished(state: State | None) -> bool:
    """Return whether a daemon is a oneshot that has exited successfully."""
    return isinstance(state, Finished) and state.outcome == DONE


def is_inactive(state: State) -> bool:
    """Return whether a daemon has no processes and no pending restart."""
    return isinstance(state, Down | Finished)


def is_serving(state: State | None) -> bool:
    """Return whether the main process of a daemon is running and ready."""
    return isinstance(state, Up) and state.ready and not state.background


def find_serving_old_instances(state: MasterState, daemons: Daemons) -> dict[str, str]:
    """Map each daemon whose old instance is still serving to that instance's alias."""
    return {
        name: alias
        for name, alias in state.old_instances
        if is_serving(daemons.get(alias)) and alias not in state.stopping
    }


def find_non_propagating(spec: MasterSpec, state: MasterState, daemons: Daemons) -> frozenset[str]:
    """Return the daemons whose restart or failure does not stop their dependents.

    A oneshot is only a precondition for starting them, and a daemon whose old instance is still
    serving remains available.
    """
    oneshots, covered = index_of(spec).oneshots, find_serving_old_instances(state, daemons)
    return oneshots.union(covered) if covered else oneshots


def exclude_covered(spec: MasterSpec, names: Collection[str], daemons: Daemons) -> Collection[str]:
    """Return the daemons among `names` whose absence no other replica makes up for."""
    if not index_of(spec).has_replica_sets:
        return names
    return replicas.exclude_covered(spec, names, daemons)


def start(state: MasterState, daemons: Sequence[DaemonSpec]) -> Result:
    """Start inactive daemons in file order; queue those that must wait for other daemons."""
    successors = find_successors(state)
    queued = tuple(
        each.name for each in daemons if is_ordered(each) or each.devices or each.name in successors
    )
    immediate = tuple(
        each.name
        for each in daemons
        if not (is_ordered(each) or each.devices or each.name in successors)
    )
    state = state.replace(
        active_count=state.active_count + len(immediate), waiting=(*state.waiting, *queued)
    )
    if state.waiting:  # a queued daemon may depend on the ones started now
        state = state.replace(starting=(*state.starting, *immediate))
    return state, tuple(Dispatch(name, Start()) for name in immediate)


def start_waiting(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Start the queued daemons whose dependencies are now satisfied."""
    if not state.waiting:
        return state, ()
    specs = index_of(spec).by_name
    required = index_of(spec).required
    state, logs = _block_on_devices(specs, state) if index_of(spec).has_devices else (state, ())
    state, actions = _block_unsatisfiable(specs, required, state, daemons)
    successors = find_successors(state)
    pending = _find_pending(state)
    unready = {name for name in required if not is_ready(daemons.get(name, Down()))}
    unready.update(pending, state.stopping, (name for name, _ in state.stop_queue))
    eligible = dict.fromkeys(
        name
        for name in state.waiting
        if name not in successors
        and _can_start(
            specs[name], _find_required(specs[name], state, pending, daemons), unready, pending
        )
        and not find_unmet_devices(specs[name], state)
    )
    # The outcome of the previous run must not be mistaken for that of the pending start.
    stale = [n for n in state.waiting if type(daemons.get(n)) is Finished and n not in eligible]
    actions = (*logs, *actions, *(Dispatch(name, ResetFailures()) for name in stale))
    if not eligible:
        return state, actions
    state = state.replace(
        active_count=state.active_count + len(eligible),
        waiting=tuple(name for name in state.waiting if name not in eligible),
        starting=(*state.starting, *eligible),
        pending_starts=state.pending_starts + len(eligible.keys() & state.blocked),
        blocked=tuple(name for name in state.blocked if name not in eligible),
    )
    return state, (*actions, *(Dispatch(name, Start()) for name in eligible))


def find_successors(state: MasterState) -> frozenset[str]:
    """Return the daemons that are waiting for a predecessor to release a resource."""
    return frozenset(name for _, successors in state.successions for name in successors)


def find_predecessors(state: MasterState) -> frozenset[str]:
    """Return the daemons that must exit before their successors can start."""
    return frozenset(name for predecessors, _ in state.successions for name in predecessors)


def _remove_predecessors(state: MasterState, names: Iterable[str]) -> MasterState:
    """Stop waiting for these predecessors, which have exited or are no longer stopping."""
    removed, remaining = set(names), []
    for predecessors, successors in state.successions:
        rest = (
            predecessors
            if removed.isdisjoint(predecessors)
            else tuple(n for n in predecessors if n not in removed)
        )
        if rest:
            remaining.append((rest, successors))
    return state.replace(successions=tuple(remaining)) if state.successions else state


def _drop_waiting(state: MasterState, name: str) -> MasterState:
    counts = name not in state.blocked
    return state.replace(
        waiting=without(state.waiting, name),
        blocked=without(state.blocked, name),
        background_starts=without(state.background_starts, name),
        pending_starts=max(0, state.pending_starts - counts),
    )


def drop_waiting(state: MasterState, names: Names) -> MasterState:
    """Cancel the queued starts of these daemons."""
    for name in names:
        if name in state.waiting:
            state = _drop_waiting(state, name)
    return state


def _find_required(
    daemon: DaemonSpec, state: MasterState, pending: set[str], daemons: Daemons
) -> Names:
    """Return `requires`, without stopped or broken replicas if their set is available."""
    if not daemon.replica_sets or state.phase != RUNNING:
        return daemon.requires
    needed = {*replicas.exclude_available(daemon, daemon.requires, daemons), *state.stopping}
    return tuple(name for name in daemon.requires if name in needed or name in pending)


def _can_start(daemon: DaemonSpec, required: Names, unready: set[str], pending: set[str]) -> bool:
    """Return whether a daemon's dependencies allow it to start.

    Daemons usually become ready in file order, so checking the last name first is fastest.
    """
    return (
        unready.isdisjoint(reversed(required))
        and pending.isdisjoint(reversed(daemon.wants))
        and pending.isdisjoint(reversed(daemon.after))
    )


def _find_pending(state: MasterState) -> set[str]:
    """Return the daemons whose first start attempt is in progress or still expected."""
    return set(state.waiting).difference(state.blocked).union(state.starting, state.restarting)


def _block_on_devices(specs: dict[str, DaemonSpec], state: MasterState) -> Result:
    """Mark queued daemons as blocked if they wait for a device, which may never appear."""
    users = [name for name in state.waiting if specs[name].devices and name not in state.blocked]
    unmet = {name: found[0] for name in users if (found := find_unmet_devices(specs[name], state))}
    if not unmet:
        return state, ()
    logs = tuple(Log(DependencyUnavailable(*pair, started=False)) for pair in unmet.items())
    return _block(state, tuple(unmet)), logs


def _block_unsatisfiable(
    specs: dict[str, DaemonSpec], all_required: set[str], state: MasterState, daemons: Daemons
) -> Result:
    """Mark queued daemons as blocked if a required dependency is not going to start."""
    pending = _find_pending(state)
    unavailable = {
        name
        for name in all_required.union(state.blocked)
        if name not in pending
        and is_inactive(daemon_state := daemons.get(name, Down()))
        and not is_ready(daemon_state)
    }
    actions: Actions = ()
    candidates = [name for name in state.waiting if name not in unavailable]
    changed = bool(unavailable)
    while changed:  # repeat, since an earlier daemon may require one that was just blocked
        changed = False
        for name in candidates:
            required = _find_required(specs[name], state, pending, daemons)
            if name not in unavailable and not unavailable.isdisjoint(required):
                other = next(other for other in required if other in unavailable)
                actions = (*actions, Log(DependencyUnavailable(name, other, started=False)))
                unavailable.add(name)
                changed = True
    return _block(state, tuple(name for name in candidates if name in unavailable)), actions


def stop(spec: MasterSpec, state: MasterState, names: Names, mode: str, daemons: Daemons) -> Result:
    """Stop these daemons in reverse dependency order.

    `mode` is STOP, RELOAD or TERMINATE. Any other text is the logged reason for a TERMINATE.
    """
    state = drop_waiting(state, names)
    requeued = frozenset(names)
    pairs = [pair for pair in state.stop_queue if pair[0] not in requeued]
    pairs += [
        (name, mode)
        for name in names
        if not is_inactive(daemons.get(name, Down())) or name in state.starting
    ]
    return advance_stop_queue(spec, state.replace(stop_queue=tuple(pairs)))


def advance_stop_queue(spec: MasterSpec, state: MasterState) -> Result:
    """Stop the queued daemons whose dependents have stopped, in reverse start order."""
    if not state.stop_queue:
        return state, ()
    eligible = {name for name, _ in state.stop_queue}
    specs = index_of(spec).by_name
    for name in (*state.stopping, *eligible):
        if (daemon := specs.get(name)) is not None:
            eligible.difference_update(daemon.requires, daemon.wants, daemon.after)
            if not eligible:
                return state, ()
    immediate = [pair for pair in reversed(state.stop_queue) if pair[0] in eligible]
    state = state.replace(
        stop_queue=tuple(pair for pair in state.stop_queue if pair[0] not in eligible),
        stopping=tuple(dict.fromkeys((*state.stopping, *(name for name, _ in immediate)))),
    )
    return state, tuple(Dispatch(name, _stop_event(mode)) for name, mode in immediate)


def cancel_stop(spec: MasterSpec, state: MasterState, names: Names) -> Result:
    """Remove these daemons from the stop order, and stop those that were waiting for them."""
    state = _remove_predecessors(
        state, tuple(name for name, _ in state.stop_queue if name in names)
    )
    state = state.replace(
        stop_queue=tuple(pair for pair in state.stop_queue if pair[0] not in names),
        stopping=tuple(name for name in state.stopping if name not in names),
    )
    return advance_stop_queue(spec, state)


def _stop_event(mode: str) -> DaemonEvent:
    match mode:
        case "stop":
            return Stop()
        case "reload":
            return Reload()
        case "halt":
            return Terminate()
        case _:
            return Terminate(mode)


def mark_down(spec: MasterSpec, state: MasterState, name: str) -> Result:
    """Record that a daemon is down, and stop the daemons that were waiting for it."""
    state = _remove_predecessors(state, (name,))
    if not (state.stop_queue or state.stopping or state.starting):
        return state, ()
    state = state.replace(
        stop_queue=tuple(pair for pair in state.stop_queue if pair[0] != name),
        stopping=without(state.stopping, name),
        starting=without(state.starting, name),
    )
    return advance_stop_queue(spec, state)


def pop_restart(state: MasterState, name: str) -> tuple[bool, MasterState]:
    """Clear a stopped daemon's pending restart and return whether it had one."""
    if name not in state.restarting or state.phase in (STOPPING, ENDED):
        return False, state
    return True, state.replace(restarting=without(state.restarting, name))


def mark_start_outcome(state: MasterState, name: str) -> MasterState:
    """Record that a daemon's first start attempt has succeeded or failed."""
    if name not in state.starting:
        return state
    return state.replace(starting=without(state.starting, name))


def block_dependents(spec: MasterSpec, state: MasterState, name: str) -> MasterState:
    """Mark the queued dependents of a daemon as blocked after its first attempt failed.

    They still start if the daemon becomes ready later.
    """
    dependents = with_dependents(spec, (name,))
    return _block(state, tuple(each for each in state.waiting if each in dependents))


def _block(state: MasterState, names: Names) -> MasterState:
    """Mark queued daemons as blocked, so that startup or reload does not wait for them."""
    names = tuple(name for name in names if name not in state.blocked)
    return state.replace(
        blocked=(*state.blocked, *names), pending_starts=max(0, state.pending_starts - len(names))
    )


def stop_with_dependents(
    spec: MasterSpec, state: MasterState, names: Names, mode: str, daemons: Daemons
) -> Result:
    """Stop these daemons and all daemons that require them.

    The dependents start again when their dependencies do. `mode` is as in `stop`.
    """
    excluded = {*names, *state.waiting}
    dependents = tuple(
        name
        for name in with_dependents(spec, exclude_covered(spec, names, daemons))
        if name not in excluded
        and (not is_inactive(daemons.get(name, Down())) or name in state.starting)
    )
    if START not in state.tasks:  # otherwise the pending START task starts them
        to_restart = tuple(
            name for name in dependents if name not in (*state.manually_stopped, *state.restarting)
        )
        state = state.replace(restarting=(*state.restarting, *to_restart))
    return stop(spec, state, (*names, *dependents), mode, daemons)


def resume_restarts(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Allow exited daemons to restart if their dependencies are now ready."""
    waiting = {
        name: daemon
        for name in state.restart_waiting
        if _awaits_dependencies(daemon := daemons.get(name))
    }
    to_stop = {name for name, _ in state.stop_queue}  # about to stop, so not worth restarting
    serving = find_serving_old_instances(state, daemons)
    eligible = tuple(
        daemon.name
        for daemon in index_of(spec).select(waiting)
        if daemon.name not in to_stop
        and not find_unmet_devices(daemon, state)
        and all(name in serving for name in find_unmet_dependencies(daemon, daemons))
    )
    state = state.replace(restart_waiting=tuple(name for name in waiting if name not in eligible))
    return state, tuple(Dispatch(name, DependenciesReady()) for name in eligible)


def _awaits_dependencies(state: State | None) -> bool:
    return isinstance(state, Backoff) and state.awaits_dependencies


def find_unmet_dependencies(daemon: DaemonSpec, daemons: Daemons) -> Names:
    """Return the daemons that currently prevent a daemon from restarting.

    A `requires` dependency must be ready. A `wants` dependency is awaited only while it is
    starting, or is about to restart after a stable run.
    """
    unmet = tuple(
        name
        for names, is_unmet in ((daemon.requires, _is_unready), (daemon.wants, _is_starting))
        for name in names
        if is_unmet(daemons.get(name, Down())) and name not in daemon.devices
    )
    if not daemon.replica_sets:
        return unmet
    return replicas.exclude_available(daemon, unmet, daemons)


def _is_unready(state: State) -> bool:
    return not is_ready(state)


def _is_starting(state: State) -> bool:
    match state:
        case Up(ready=ready):
            return not ready
        case Stopping(then=then):
            return then != DOWN
        case Backoff(spawns=spawns, awaits_dependencies=waits):
            return not (spawns or waits)
        case CheckingPidfile(locked=held):
            return not held
        case _:
            return not is_inactive(state)


def with_dependencies(spec: MasterSpec, names: Iterable[str]) -> Names:
    """Return these daemons and their transitive `requires` and `wants`, in file order."""
    specs = index_of(spec).by_name
    found: set[str] = set()
    todo = [name for name in names if name in specs]
    while todo:
        name = todo.pop()
        if name not in found and name in specs:
            found.add(name)
            todo += [*specs[name].requires, *specs[name].wants]
    return index_of(spec).in_file_order(found)


def with_dependents(spec: MasterSpec, names: Iterable[str]) -> Names:
    """Return these daemons and all daemons that transitively require them, in file order."""
    index, found = index_of(spec), set(names)
    grown = not index.required.isdisjoint(found)
    while grown:
        grown = False
        for daemon in index.dependents:
            if daemon.name not in found and not found.isdisjoint(daemon.requires):
                found.add(daemon.name)
                grown = True
    return index.in_file_order(found)


def is_done(spec: MasterSpec, state: MasterState, daemons: Daemons) -> bool:
    """Return whether no daemon is running and none will start automatically."""
    if (
        state.phase != RUNNING
        or state.active_count
        or state.tasks
        or state.loading
        or not spec.daemons
    ):
        return False
    if any(is_scheduled(each) or each.start == ON_DEMAND for each in spec.daemons):
        return False
    if any(find_unmet_devices(each, state) and each.name in state.blocked for each in spec.daemons):
        return False
    # A daemon that is still Down was never started, because a required dependency failed.
    pending = {*state.waiting, *state.manually_stopped, *state.restarting}.difference(state.blocked)
    return all(
        type(daemons.get(each.name)) is Finished
        or (each.legion is None and each.name not in pending)
        for each in spec.daemons
    )


def final_exit_code(spec: MasterSpec, daemons: Daemons) -> int:
    """Return the exit code of the first failed daemon, or 0 if none failed."""
    for each in spec.daemons:
        state = daemons.get(each.name)
        if isinstance(state, Finished) and state.outcome == FAILED:
            return 1 if state.status is None else exit_code(state.status) or 1
    return 0
