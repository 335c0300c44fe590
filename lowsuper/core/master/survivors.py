"""The processes that a graceful reload leaves running.

An old instance keeps serving in place of a broken release. A oneshot, such as a migration, may
finish together with the daemons that it depends on; their restart is postponed until then. So may
a run of a removed job.
SIGHUP also spares the daemons that a failed deployment has held back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from lowsuper.core.daemon import AwaitingPidfile, Up
from lowsuper.core.daemon.transitions import ONE_TIME_READINESS
from lowsuper.core.master.conditions import is_going_down, is_inactive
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
lazy from lowsuper.core.events import ConfigReloaded
lazy from lowsuper.core.master import dependencies, stop_order
lazy from lowsuper.core.master.deploy import attempts
lazy from lowsuper.core.master.states import Daemons, MasterState, NameSet, Result
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

MAX_ROUNDS = 3  # see `_await_jobs`


def choose(
    spec: MasterSpec, state: MasterState, event: ConfigReloaded, daemons: Daemons
) -> MasterState:
    """Set `survivors` and `postponed` for a reload, and the attempts among them."""
    state = state.with_reload(awaited_jobs=NONE, rounds=0)
    if state.reload.forced:
        return state.with_reload(survivors=NONE, postponed=NONE).with_order(attempts=())
    configured = index_of(spec).by_name
    enabled = {each.name: each for each in select_enabled(state, spec.daemons)}
    ending = state.order.stopping | state.order.stop_queue
    excluded = ending | find_predecessors(state)
    running = _find_running_oneshots(spec, enabled.keys() - excluded, daemons)
    # A removed job that is added again during its run finishes like a changed one.
    returned = {name for name in running.intersection(event.added) if is_scheduled(enabled[name])}
    changes = frozenset(event.changed) - returned
    outdated = {
        n for n in running if not changes.isdisjoint(dependencies.with_dependencies(spec, (n,)))
    }
    unlimited = {each.name for each in event.attempts if not each.deadline}
    removed = frozenset(daemons.keys() - configured.keys())
    lingering = removed - ending - _find_awaited(spec, state, event)
    removed_jobs = unlimited & lingering
    needs = _with_needs(spec, state, (running - outdated) | removed_jobs, daemons)
    plain = {name for name, each in enabled.items() if not outlives_master(each)}
    needed = _select_running(needs & ((plain - changes - excluded) | lingering), daemons)
    exempt = _find_exempt(state, enabled, changes, outdated, daemons) - excluded
    # A job is not repeated for a reload.
    jobs = {n for n in index_of(spec).oneshots & needed if not starts_with_master(enabled[n])}
    jobs |= removed_jobs
    held = state.reload.held
    state = state.with_order(
        attempts=tuple(x for x in event.attempts if x.name in jobs & unlimited)
    )
    return state.with_reload(survivors=exempt | needed | held, postponed=needed - jobs - held)


def _find_awaited(spec: MasterSpec, state: MasterState, event: ConfigReloaded) -> set[str]:
    """Return the predecessors whose exit the reload waits for. A job does not hold it up."""
    awaited = set[str]()
    for wait in (*state.order.waits, *event.waits):
        if any(map(starts_with_master, index_of(spec).select(wait.starts))):
            awaited.update(wait.exits)
    return awaited


def _with_needs(
    spec: MasterSpec, state: MasterState, runs: Iterable[str], daemons: Daemons
) -> NameSet:
    """Return these runs and their dependencies, including those that the file no longer names."""
    index = index_of(spec)
    former: dict[str, list[str]] = {}
    for name, node in state.order.former_dependencies:
        former.setdefault(name, []).append(node)
    removed: dict[str, list[str]] = {}  # by node
    for name in daemons.keys() - index.by_name.keys() if former else ():
        for node in {name, stop_order.strip_number(name)}:
            removed.setdefault(node, []).append(name)
    found = set(runs)
    todo = list(found)
    for name in todo:  # grows
        for node in former.get(name, ()):
            members = index.members(node) if index.has_node(node) else {*removed.get(node, ())}
            todo += members - found
            found |= members
    return frozenset(found.union(dependencies.with_dependencies(spec, found)))


def _select_running(names: NameSet, daemons: Daemons) -> NameSet:
    return frozenset(
        n for n in names if not (is_inactive(daemons.get(n)) or is_going_down(daemons.get(n)))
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
    return _select_running(state.reload.survivors, daemons)


def _find_running_oneshots(spec: MasterSpec, names: Iterable[str], daemons: Daemons) -> NameSet:
    oneshots = index_of(spec).oneshots.intersection(names)
    return frozenset(name for name in oneshots if attempts.is_in_progress(daemons.get(name)))


def repeat_oneshots(spec: MasterSpec, state: MasterState, daemons: Daemons) -> MasterState:
    """Let the postponed oneshots run again when they end, since the reload may bring new work."""
    names = _find_running_oneshots(spec, state.reload.postponed, daemons)
    restarting = state.order.restarting | names.difference(state.manually_stopped)
    return state.with_order(restarting=restarting)


def _await_jobs(
    spec: MasterSpec, state: MasterState, daemons: Daemons
) -> tuple[MasterState, NameSet]:
    """Return the running jobs that the postponed restarts wait for.

    A restart would stop a job and repeat it, so it also waits for runs that began after the reload.
    But jobs may overlap forever. Each round therefore lasts until the runs that it began with have
    ended, and a run that begins during the last round is not awaited.
    """
    index = index_of(spec)
    reload = state.reload
    tasks = (name for name in index.oneshots if attempts.is_task(index.by_name[name]))
    running = frozenset(
        name
        for name in _find_running_oneshots(spec, tasks, daemons)
        if not reload.postponed.isdisjoint(_with_needs(spec, state, (name,), daemons))
    )
    awaited = reload.awaited_jobs & running
    rounds = reload.rounds if running else 0
    if running and not awaited and rounds < MAX_ROUNDS:
        awaited = running
        rounds += 1
    state = state.with_reload(awaited_jobs=awaited, rounds=rounds)
    return state, running if rounds < MAX_ROUNDS else awaited


def restart_postponed(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Restart the postponed daemons that no surviving oneshot or running job needs any longer."""
    postponed = state.reload.postponed
    if not postponed or START in state.tasks:
        return state, ()
    index = index_of(spec)
    state, running = _await_jobs(spec, state, daemons)
    surviving = _find_running_oneshots(spec, state.reload.survivors, daemons)
    running |= {name for name in surviving if not attempts.is_task(index.by_name[name])}
    running |= {each.name for each in state.order.attempts} & state.reload.survivors
    released = postponed - _with_needs(spec, state, running, daemons)
    if not released:
        return state, ()
    oneshots = index.oneshots
    state = state.with_reload(
        postponed=postponed - released, survivors=state.reload.survivors - released
    )
    affected = released.union(
        dependencies.with_dependents(spec, state, released - oneshots, daemons)
    )
    active = {name for name in affected if not is_stopped(state, name, daemons)}
    active -= {name for name in oneshots & active if is_inactive(daemons.get(name))}
    return stop_order.stop_and_start(spec, state, active, RELOAD, daemons)
