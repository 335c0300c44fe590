"""Starting a configuration's daemons, and the progress of a startup or reload; see `reloading`."""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.daemon import AwaitingPidfile, Starting, Stopping
from lowsuper.core.daemon.states import CRASHED, UNREADY
from lowsuper.core.events import Dispatch, StopIfRunning
from lowsuper.core.master import start_order, survivors
from lowsuper.core.master.conditions import (
    has_finished,
    is_going_down,
    is_inactive,
    is_start_pending,
)
from lowsuper.core.master.pending import select_autostart
from lowsuper.core.master.states import (
    BOOTING,
    NONE,
    RELOADING,
    START,
    STARTED,
    STOPPING,
    MasterState,
)
from lowsuper.core.spec.index import index_of
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.master import disabled, legion
lazy from lowsuper.core.master.states import Actions, Daemons, NameSet, Result
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def only_awaits_readiness(state: MasterState, daemons: Daemons, *, or_pre_start: bool) -> bool:
    """Return whether a startup or reload is only waiting for daemons to become ready.

    That wait may last forever, and the fix may be a new configuration. All other waits are bounded.

    Args:
        or_pre_start: Treat a running `pre_start` alike, because the caller does not interrupt it.
    """
    if state.tasks != (STARTED,):
        return False

    def is_slow(daemon: State) -> bool:
        is_preparing = or_pre_start and isinstance(daemon, Starting) and bool(daemon.command)
        return is_preparing or survivors.is_unready(daemon)

    # This runs after every event while a job is due. Daemons start in file order and stop in
    # reverse order, so one that is still in transition is usually found near either end.
    assert isinstance(daemons, dict)
    for pair in zip(daemons.values(), reversed(daemons.values()), strict=True):
        if any(_is_in_transition(each) and not is_slow(each) for each in pair):
            return False
    return any(map(is_slow, daemons.values()))


def _is_in_transition(daemon: State) -> bool:
    """Return whether a daemon is starting or stopping, other than in a crash loop."""
    match daemon:
        case Starting() | AwaitingPidfile():
            return daemon.first_attempt
        case Stopping():
            return daemon.then not in (CRASHED, UNREADY)
        case _:
            return False


def stop_disallowed(state: MasterState, specs: Iterable[DaemonSpec], daemons: Daemons) -> Result:
    """Stop any running instances of smart daemons that are not allowed on this node."""
    actions: Actions = ()
    for daemon in specs:
        # A plain daemon cannot have outlived an earlier master.
        if daemon.pidfile is None or not is_inactive(daemons.get(daemon.name)):
            continue
        if legion.is_disallowed(state, daemon):
            reason = f"this node is not the lord of legion {daemon.legion}"
            actions = (*actions, Dispatch(daemon.name, StopIfRunning(reason)))
        elif not state.booted and disabled.is_disabled(daemon, state.disabled):
            actions = (*actions, Dispatch(daemon.name, StopIfRunning("the daemon is disabled")))
    return state.replace(active_count=state.active_count + len(actions)), actions


def forget_removed_stops(spec: MasterSpec, state: MasterState) -> MasterState:
    """Forget the manual stops of removed daemons, once the configuration is certain to stay."""
    if not state.manually_stopped:
        return state
    names = index_of(spec).by_name
    return state.replace(manually_stopped=tuple(n for n in state.manually_stopped if n in names))


def may_revert(state: MasterState) -> bool:
    """Return whether the current reload has hooks left, whose failure would undo it."""
    is_running = state.hook is not None and not state.is_touch_hook_running
    has_hooks = is_running or not all(isinstance(each, str) for each in state.tasks)
    return state.phase == RELOADING and has_hooks


def is_replacing(state: MasterState) -> bool:
    """Return whether daemons stopped for a new configuration may still have to be started."""
    order = state.order
    pending = order.restarting or state.reload.interrupted or state.due
    return state.phase == RELOADING or len(order.waiting) > len(order.blocked) or bool(pending)


def is_drained(spec: MasterSpec, state: MasterState, daemons: Daemons) -> bool:
    """Return whether every process that a reload or shutdown stops has exited."""
    if state.kept and state.phase == STOPPING:
        return False
    ignored = survivors.find_active(state, daemons)
    if state.tasks[1:] == (START,):  # no hook relies on the exit of every daemon
        ignored |= _find_leaving(spec, state, daemons)
    return state.active_count <= len(ignored)


def may_start_all(spec: MasterSpec, state: MasterState, daemons: Daemons) -> bool:
    """Return whether no stop is in progress that began late, as while the hooks were running."""
    ending = {name for name in state.reload.survivors if is_going_down(daemons.get(name))}
    return ending.union(state.order.stopping) <= _find_leaving(spec, state, daemons)


def _find_leaving(spec: MasterSpec, state: MasterState, daemons: Daemons) -> NameSet:
    """Return the daemons that an operator has stopped, and that depend on no other.

    One may take hours to finish its work. If it has dependencies, they must not start again
    meanwhile, since one may be a migration.
    """
    stopped = state.order.stopping.intersection(state.manually_stopped)
    cohorts = index_of(spec).cohort_of
    dependents = {name for name in stopped if name in cohorts and cohorts[name].nodes}
    dependents.update(name for name, _ in state.order.former_dependencies)
    return frozenset(name for name in stopped - dependents if is_going_down(daemons.get(name)))


def start_all(spec: MasterSpec, state: MasterState, daemons: Daemons) -> Result:
    """Start the daemons at startup, or after a reload has stopped them and run its hooks."""
    state = forget_removed_stops(spec, state)
    kept = survivors.find_active(state, daemons) | state.reload.held
    state = state.with_reload(held=NONE)
    wanted = [each for each in select_autostart(state, spec.daemons) if each.name not in kept]
    if state.phase == BOOTING:  # the boot master resumes the oneshots of a crashed master
        wanted = [each for each in wanted if not has_finished(daemons.get(each.name))]
    jobs = frozenset(name for name in state.reload.survivors if is_start_pending(daemons.get(name)))
    state = state.replace(pending_starts=len(jobs), tasks=(STARTED, *state.tasks))
    state = state.with_order(restarting=NONE, background=jobs)
    state = survivors.repeat_oneshots(spec, state, daemons)
    state, restarts = survivors.restart_postponed(spec, state, daemons)
    state, stops = stop_disallowed(state, spec.daemons, daemons)
    state, starts = start_order.start(state, wanted)
    state, more = start_order.start_waiting(spec, state, daemons)
    return state, (*restarts, *stops, *starts, *more)
