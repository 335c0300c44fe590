"""Stopping and starting daemons to match a new configuration.

A reload restarts every plain daemon; an apply affects only the daemons that changed. Steps that
have to wait are added to the state as tasks, which `phases` performs.
"""

from __future__ import annotations

from lowsuper.core.daemon import AwaitingPidfile, CheckingPidfile, Down, Starting, Stopping, Up
from lowsuper.core.daemon.states import CRASHED, UNREADY
from lowsuper.core.daemon.transitions import ONE_TIME_READINESS, ONESHOT
from lowsuper.core.events import Broadcast, Dispatch, Kill, Log, Reload, RemoveDaemon
from lowsuper.core.master import dependencies, legion, overlap, requests, rollout
from lowsuper.core.master.hooks import find_hooks
from lowsuper.core.master.states import DRAIN, RELOAD, RELOADING, START, STARTED, STOP, MasterState
from lowsuper.core.report.log_events import ApplyStarted
from lowsuper.core.spec.model import is_scheduled, starts_with_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.base.units import Ns
    from lowsuper.core.daemon import State
    from lowsuper.core.events import ConfigApplied, ConfigReloaded
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.reload.succession import Successions
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def only_awaits_readiness(state: MasterState, daemons: Daemons) -> bool:
    """Return whether a startup or reload is only waiting for daemons to become ready.

    That wait may last forever, and the fix may be a new configuration. All other waits are bounded.
    """
    if state.tasks != (STARTED,):
        return False
    # This runs after every event while a job is due. Daemons start in file order and stop in
    # reverse order, so one that is still in transition is usually found near either end.
    assert isinstance(daemons, dict)
    for first, last in zip(daemons.values(), reversed(daemons.values()), strict=True):
        if _delays_reload(first) or _delays_reload(last):
            return False
    return any(map(_is_unready, daemons.values()))


def _delays_reload(daemon: State) -> bool:
    """Return whether a daemon is in a brief transition that is not part of a crash loop."""
    match daemon:
        case Starting() | AwaitingPidfile():
            return daemon.first_attempt and not _is_unready(daemon)
        case Stopping():
            return daemon.then not in (CRASHED, UNREADY)
        case _:
            return False


def _is_unready(daemon: State) -> bool:
    """Return whether a daemon is running and may take any time to become ready."""
    if isinstance(daemon, AwaitingPidfile):
        return not (daemon.main_lost or daemon.empty)
    return isinstance(daemon, Up) and not daemon.ready


def apply(spec: MasterSpec, state: MasterState, event: ConfigApplied, daemons: Daemons) -> Result:
    """Stop removed daemons, start added daemons and restart changed daemons."""
    names = {daemon.name for daemon in spec.daemons}
    state = forget_removed_stops(spec, state).replace(
        # Cancel the pending restarts of removed daemons.
        restarting=tuple(name for name in state.restarting if name in names),
    )
    serving = dependencies.find_serving_old_instances(state, daemons)
    kept = tuple(alias for name, alias in serving.items() if name in names)
    state = _add_successions(state, event.successions, daemons, kept)
    log = Log(ApplyStarted(event.added, event.removed, (*event.changed, *event.updated_in_place)))
    if state.resigned:
        affected = (*event.added, *event.removed, *event.changed, *event.updated_in_place)
        state = legion.forget_reconfigured(spec, state, affected)
    removals = remove_unconfigured(spec, daemons)
    removed = (
        *event.removed,
        *(alias for name, alias in state.old_instances if name in event.removed),
    )
    state, stop_actions = dependencies.stop(spec, state, removed, STOP, daemons)
    changed = event.changed
    if state.failed_rollouts or any(each.replica for each in spec.daemons):
        state = rollout.forget_failures(state, event.removed)
        state, changed = rollout.plan_apply(spec, state, changed, daemons)
        state = rollout.forget_failures(state, changed)
    # A daemon that was removed and added again may still be stopping.
    updated = (*event.added, *changed)
    active = tuple(name for name in updated if not requests.is_stopped(state, name, daemons))
    renames: Actions = ()
    rest = active
    if requests.has_overlap(spec):
        state, renames, rest, daemons = overlap.replace(spec, state, active, daemons)
    state, actions = requests.replace(spec, state, rest, daemons)
    stopped = [
        each
        for each in spec.daemons
        if each.name in updated and each.name not in (*active, *state.waiting)
    ]
    state, disallowed_stops = legion.stop_disallowed(state, stopped, daemons)
    to_start = legion.select_autostart(state, stopped)
    state = state.replace(pending_starts=state.pending_starts + len(to_start))
    state, starts = dependencies.start(state, to_start)
    state, more = dependencies.start_waiting(spec, state, daemons)
    return state, (
        log,
        *removals,
        *stop_actions,
        *renames,
        *actions,
        *disallowed_stops,
        *starts,
        *more,
    )


def remove_unconfigured(spec: MasterSpec, daemons: Daemons) -> Actions:
    """Discard the inactive daemons that are no longer configured."""
    configured = {daemon.name for daemon in spec.daemons}
    return tuple(
        RemoveDaemon(name)
        for name, state in daemons.items()
        if name not in configured and dependencies.is_inactive(state)
    )


def forget_removed_stops(spec: MasterSpec, state: MasterState) -> MasterState:
    """Forget the manual stops of removed daemons, once the configuration is certain to stay."""
    if not state.manually_stopped:
        return state
    names = {daemon.name for daemon in spec.daemons}
    return state.replace(manually_stopped=tuple(n for n in state.manually_stopped if n in names))


def may_revert(state: MasterState) -> bool:
    """Return whether the current reload has hooks left, whose failure would undo it."""
    has_hooks = state.hook is not None or not all(isinstance(each, str) for each in state.tasks)
    return state.phase == RELOADING and has_hooks


def _add_successions(
    state: MasterState, successions: Successions, daemons: Daemons, kept: Names
) -> MasterState:
    """Make successors wait for their predecessors to exit, except for the `kept` processes."""
    pairs = (
        (
            tuple(
                n for n in predecessors if not (n in kept or requests.is_stopped(state, n, daemons))
            ),
            successors,
        )
        for predecessors, successors in successions
    )
    return state.replace(successions=(*state.successions, *(pair for pair in pairs if pair[0])))


def is_start_pending(daemon: State | None) -> bool:
    """Return whether a daemon has yet to report the outcome of its first start attempt."""
    return (
        isinstance(daemon, Starting | CheckingPidfile | AwaitingPidfile | Up | Stopping)
        and daemon.first_attempt
    )


def _awaits_one_time_signal(spec: DaemonSpec, daemon: State | None) -> bool:
    """Return whether a smart daemon that a reload would only re-adopt has yet to report ready."""
    if spec.pidfile is None or spec.legion is not None or not spec.survives:
        return False
    if daemon is None or (spec.notify_pid and isinstance(daemon, Up)):
        return False
    return spec.ready is not None and spec.ready.kind in ONE_TIME_READINESS and _is_unready(daemon)


def find_survivors(spec: MasterSpec, state: MasterState, changed: Names, daemons: Daemons) -> Names:
    """Return the processes that a graceful reload leaves running.

    An old instance keeps serving in place of a broken release. A job that one reload has already
    restarted may finish, since the job itself may be requesting the reloads. An unchanged smart
    daemon stays supervised until it reports readiness, because adoption assumes that it has; exit
    hooks rule this out, since they may stop the daemon.
    """
    if state.forced_reload:
        return ()
    serving = dependencies.find_serving_old_instances(state, daemons)
    stopping = {
        *state.stopping,
        *(name for name, _ in state.stop_queue),
        *dependencies.find_predecessors(state),
    }
    survivors = []
    for each in legion.select_enabled(state, spec.daemons):
        if each.name in serving and each.overlap and not is_scheduled(each):
            survivors.append(serving[each.name])
        elif _is_repeated_job(state, each):
            run = daemons.get(each.name)
            survivors += [each.name] if isinstance(run, Up) and not run.ready else []
        elif _awaits_one_time_signal(each, daemons.get(each.name)):
            survivors += [] if each.name in changed or state.old_exit_hooks else [each.name]
    return tuple(name for name in survivors if name not in stopping)


def is_replacing(state: MasterState) -> bool:
    """Return whether daemons stopped for a new configuration may still have to be started."""
    waiting = len(state.waiting) > len(state.blocked)
    pending = state.restarting or state.interrupted or state.due
    return state.phase == RELOADING or waiting or bool(pending)


def find_supervised_survivors(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Names:
    """Return the active smart daemons that the current reload neither releases nor starts."""
    if not state.survivors:
        return ()
    return tuple(
        each.name
        for each in spec.daemons
        if each.name in state.survivors
        and each.pidfile is not None
        and not dependencies.is_inactive(daemons.get(each.name, Down()))
        and not legion.is_going_down(daemons.get(each.name))
    )


def await_survivors(
    spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons
) -> MasterState:
    """Make queued dependents treat these daemons as if the reload had started them."""
    for name in names:
        if is_start_pending(daemons[name]):
            state = state.replace(starting=tuple(dict.fromkeys((*state.starting, name))))
        elif not dependencies.is_ready(daemons[name]):
            state = dependencies.block_dependents(spec, state, name)
    return state


def is_drained(spec: MasterSpec, state: MasterState, daemons: Daemons) -> bool:
    """Return whether every process that a reload or shutdown stops has exited."""
    running = {name for name in state.survivors if isinstance(daemons.get(name), Up)}
    return state.active_count <= len(running.union(find_supervised_survivors(spec, state, daemons)))


def _is_repeated_job(state: MasterState, daemon: DaemonSpec) -> bool:
    is_job = daemon.kind == ONESHOT and not starts_with_master(daemon)
    return is_job and daemon.name in state.repeated


def _resume_triggered(
    spec: MasterSpec, state: MasterState, overlapping: Names, daemons: Daemons
) -> MasterState:
    """Arrange for active manual, on-demand and scheduled daemons to start after the reload."""
    covered = {name for name, alias in state.old_instances if alias in state.survivors}
    interrupted, due = [], list(state.due)
    for each in spec.daemons:
        if starts_with_master(each) or each.name in state.survivors:
            continue
        is_inactive = dependencies.is_inactive(daemons.get(each.name, Down()))
        if each.name in overlapping or (is_inactive and each.name in covered):
            due.append(each.name)
        elif not is_inactive and not (state.forced_reload and _is_repeated_job(state, each)):
            interrupted.append(each.name)
    return state.replace(interrupted=tuple(interrupted), due=tuple(dict.fromkeys(due)))


def reload_all(
    spec: MasterSpec, state: MasterState, event: ConfigReloaded, daemons: Daemons, now: Ns
) -> Result:
    """Restart the daemons for a reload.

    Each daemon restarts independently, unless hooks or dependencies require all daemons to stop
    first. Queued touch hooks belong to the old configuration and are discarded.
    """
    names = {daemon.name for daemon in spec.daemons}
    phases = ("as-user",) if state.dropped else ("as-root", "as-user")
    # uWSGI runs the atexit hooks on reload; some configurations use them to stop a smart daemon.
    hooks = (*state.old_exit_hooks, *find_hooks(spec, *phases))
    ordered = dependencies.has_order(spec)
    survivors = find_survivors(spec, state, event.changed, daemons)
    state = _add_successions(state, event.successions, daemons, survivors)
    overlapping: Names = ()
    renames: Actions = ()
    if requests.has_overlap(spec) and not (hooks or ordered or state.forced_reload):
        overlapping = overlap.find_replaceable(spec, state, tuple(names), daemons)
        state, renames = overlap.rename_old_instances(state, overlapping, daemons)
    state = state.replace(
        phase=RELOADING,
        since=now,
        touch_hooks=(),
        restarting=(),
        old_exit_hooks=(),
        rollouts=(),
        failed_rollouts=(),
        resigned=(),
        background_starts=tuple(
            name
            for name in dict.fromkeys((*state.background_starts, *survivors))
            if is_start_pending(daemons.get(name))
        ),
        survivors=survivors,
    )
    state = _resume_triggered(spec, state, overlapping, daemons)
    stopped = tuple(name for name in daemons if name not in overlapping and name not in survivors)
    # A start already in progress reports its own outcome, in addition to that of the new start.
    # Daemons that an earlier reload is still stopping are counted in `autostart`.
    pending = sum(map(is_start_pending, daemons.values()))
    actions: Actions
    if ordered and not state.forced_reload:
        state = dependencies.drop_waiting(state, state.waiting)
        state, actions = dependencies.stop(spec, state, stopped, RELOAD, daemons)
    else:
        state = state.replace(waiting=(), blocked=(), stop_queue=(), stopping=(), starting=())
        # Reload follows Kill so that the killed daemons are started again.
        actions = (
            (Broadcast(Kill()), Broadcast(Reload()))
            if state.forced_reload
            else (Broadcast(Reload()),)
        )
        if overlapping or survivors:
            actions = (*renames, *(Dispatch(name, Reload()) for name in reversed(stopped)))
    actions = (*remove_unconfigured(spec, daemons), *actions)
    if hooks or ordered:
        return state.replace(tasks=(DRAIN, *hooks, START)), actions
    state = forget_removed_stops(spec, state)
    autostart = [
        each for each in legion.select_autostart(state, spec.daemons) if each.name not in survivors
    ]
    inactive = [
        each
        for each in autostart
        if each.name in overlapping or dependencies.is_inactive(daemons.get(each.name, Down()))
    ]
    state = state.replace(pending_starts=pending + len(autostart), tasks=(STARTED,))
    state, disallowed_stops = legion.stop_disallowed(state, spec.daemons, daemons)
    state, starts = dependencies.start(state, inactive)
    if state.waiting:  # for a mount or link
        state, more = dependencies.start_waiting(spec, state, daemons)
        starts = (*starts, *more)
    return state, (*actions, *disallowed_stops, *starts)
