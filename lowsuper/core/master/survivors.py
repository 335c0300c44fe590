"""The processes that a graceful reload leaves running.

An old instance keeps serving in place of a broken release. A oneshot, such as a migration, may
finish together with the daemons that it depends on; their restart is postponed until then.
SIGHUP also spares the daemons that a failed deployment has held back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from lowsuper.core.daemon import AwaitingPidfile, Starting, Up
from lowsuper.core.daemon.transitions import ONE_TIME_READINESS
from lowsuper.core.master.conditions import is_going_down, is_inactive, is_start_pending
from lowsuper.core.master.pending import (
    find_predecessors,
    find_serving_old_instances,
    is_stopped,
    select_enabled,
)
from lowsuper.core.master.states import NONE, RELOAD, START
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled, outlives_master, starts_with_master
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master import dependencies, stop_order
lazy from lowsuper.core.master.states import Daemons, MasterState, Names, NameSet, Result
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def choose(spec: MasterSpec, state: MasterState, changed: Names, daemons: Daemons) -> MasterState:
    """Set `survivors` and `postponed` for a reload that affects the `changed` daemons."""
    if state.reload.forced:
        return state.with_reload(survivors=NONE, postponed=NONE)
    excluded = state.order.stopping | state.order.stop_queue | find_predecessors(state)
    enabled = {each.name: each for each in select_enabled(state, spec.daemons)}
    changes = frozenset(changed)
    running = _find_running_oneshots(spec, enabled.keys() - excluded, daemons)
    outdated = {
        n for n in running if not changes.isdisjoint(dependencies.with_dependencies(spec, (n,)))
    }
    needed = _find_needed(spec, running - outdated, enabled, daemons) - excluded
    exempt = _find_exempt(state, enabled, changes, outdated, daemons) - excluded
    # A job is not repeated for a reload.
    jobs = {n for n in index_of(spec).oneshots & needed if not starts_with_master(enabled[n])}
    held = state.reload.held
    return state.with_reload(survivors=exempt | needed | held, postponed=needed - jobs - held)


def _find_needed(
    spec: MasterSpec, oneshots: NameSet, enabled: Mapping[str, DaemonSpec], daemons: Daemons
) -> NameSet:
    """Return those of the oneshots and their dependencies that the reload would stop."""
    return frozenset(
        name
        for name in dependencies.with_dependencies(spec, oneshots)
        if name in enabled and _is_stopped_by_reload(enabled[name], daemons.get(name))
    )


def _find_exempt(
    state: MasterState,
    enabled: Mapping[str, DaemonSpec],
    changed: NameSet,
    outdated_oneshots: set[str],
    daemons: Daemons,
) -> NameSet:
    """Return the processes that the reload leaves alone, and does not restart later either."""
    serving = find_serving_old_instances(state, daemons)
    exempt = set[str]()
    for name, each in enabled.items():
        if name in serving and each.overlap and not is_scheduled(each):
            exempt.add(serving[name])
        elif name in outdated_oneshots:
            if name in state.reload.repeated and not starts_with_master(each):
                exempt.add(name)  # the job itself may be requesting the reloads
        elif _is_unfit_for_adoption(each, daemons.get(name)):
            may_be_stopped = name in changed or state.reload.old_exit_hooks
            if not may_be_stopped:
                exempt.add(name)
    return frozenset(exempt)


def _is_stopped_by_reload(daemon: DaemonSpec, current: State | None) -> bool:
    return not (outlives_master(daemon) or is_inactive(current) or is_going_down(current))


def _is_in_progress(oneshot: State | None) -> bool:
    return isinstance(oneshot, Starting | Up) or is_start_pending(oneshot)


def is_unready(daemon: State) -> bool:
    """Return whether a daemon is running and may take any time to become ready."""
    if isinstance(daemon, AwaitingPidfile):
        return not (daemon.main_lost or daemon.empty)
    return isinstance(daemon, Up) and not daemon.ready


def _is_unfit_for_adoption(spec: DaemonSpec, daemon: State | None) -> bool:
    """Return whether a reload would misjudge a smart daemon by adopting it again.

    Adoption assumes that the daemon has reported ready, and takes a successor for a leftover.
    """
    if not outlives_master(spec):
        return False
    if daemon is None or (spec.notify_pid and isinstance(daemon, Up)):
        return False
    if isinstance(daemon, AwaitingPidfile) and daemon.main_lost:
        return True
    return spec.ready is not None and spec.ready.kind in ONE_TIME_READINESS and is_unready(daemon)


def find_active(state: MasterState, daemons: Daemons) -> NameSet:
    """Return the survivors that are still active and are not being stopped."""
    return frozenset(
        name
        for name in state.reload.survivors
        if not (is_inactive(daemons.get(name)) or is_going_down(daemons.get(name)))
    )


def _find_running_oneshots(spec: MasterSpec, names: Iterable[str], daemons: Daemons) -> NameSet:
    oneshots = index_of(spec).oneshots.intersection(names)
    return frozenset(name for name in oneshots if _is_in_progress(daemons.get(name)))


def repeat_oneshots(spec: MasterSpec, state: MasterState, daemons: Daemons) -> MasterState:
    """Let the postponed oneshots run again when they end, since the reload may bring new work."""
    names = _find_running_oneshots(spec, state.reload.postponed, daemons)
    restarting = state.order.restarting | names.difference(state.manually_stopped)
    return state.with_order(restarting=restarting)


def restart_postponed(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Restart the postponed daemons that no surviving oneshot needs any longer."""
    postponed = state.reload.postponed
    if not postponed or START in state.tasks:
        return state, ()
    running = _find_running_oneshots(spec, state.reload.survivors, daemons)
    released = postponed.difference(dependencies.with_dependencies(spec, running))
    if not released:
        return state, ()
    oneshots = index_of(spec).oneshots
    state = state.with_reload(
        postponed=postponed - released, survivors=state.reload.survivors - released
    )
    affected = released.union(
        dependencies.with_dependents(spec, state, released - oneshots, daemons)
    )
    active = {name for name in affected if not is_stopped(state, name, daemons)}
    active -= {name for name in oneshots & active if is_inactive(daemons.get(name))}
    return stop_order.stop_and_start(spec, state, active, RELOAD, daemons)
