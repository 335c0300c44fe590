"""Operator commands for individual daemons: start, stop, restart and reset-failed.

A manually stopped daemon stays stopped across reloads. A requested stop or restart never counts as
a crash, and resets the failure counters.
"""

from __future__ import annotations

from lowsuper.core.daemon import Backoff, Down, Finished
from lowsuper.core.events import Dispatch, Log, ResetFailures, Restart, Terminate
from lowsuper.core.master import dependencies, disabled, legion, overlap, throttle
from lowsuper.core.master.index import index_of
from lowsuper.core.master.states import START, TERMINATE, MasterState
from lowsuper.core.report.log_events import ScheduledRunSkipped
from lowsuper.core.spec.model import ON_DEMAND, is_scheduled

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.base.units import Ns
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.spec.model import MasterSpec


def handle_command(
    spec: MasterSpec,
    state: MasterState,
    command: str,
    names: Names,
    daemons: Daemons,
    *,
    reason: str = "restart",
) -> Result:
    """Apply a command to the named daemons; return the new state and the actions.

    Args:
        state: The master's state, which must not be shutting down.
        command: start, stop, restart, try-restart, reset-failed or allow. `allow` resumes the
            schedule of manually stopped daemons.
        names: Daemons that exist in `spec`.
        reason: The reason for a restart, for the log.
    """
    restarts = command in ("restart", "try-restart") and START not in state.tasks
    if not restarts or not has_overlap(spec):
        return _dispatch_command(spec, state, command, names, daemons, reason)
    state, actions, names, daemons = overlap.replace(spec, state, names, daemons)
    state, more = _dispatch_command(spec, state, command, names, daemons, reason)
    if not actions:
        return state, more
    state, starts = dependencies.start_waiting(spec, state, daemons)
    return state, (*actions, *more, *starts)


def _dispatch_command(  # noqa: PLR0917
    spec: MasterSpec, state: MasterState, command: str, names: Names, daemons: Daemons, reason: str
) -> Result:
    if command == "stop":
        return _stop(spec, state, names, daemons)
    if command == "allow":
        return _allow(spec, state, names), ()
    if command == "reset-failed":
        # Dependents rely on the outcome of a completed oneshot.
        names = tuple(name for name in names if not dependencies.has_finished(daemons.get(name)))
        state = legion.forget_failures(state, names)
        return state, tuple(Dispatch(name, ResetFailures()) for name in names)
    if command == "try-restart":
        names = tuple(
            name
            for name in names
            if name not in state.manually_stopped and not is_stopped(state, name, daemons)
        )
        return _restart(spec, state, names, daemons, reason)
    if command == "restart":
        active = tuple(name for name in names if not is_stopped(state, name, daemons))
        rest = tuple(name for name in names if is_stopped(state, name, daemons))
        state, actions = _restart(spec, state, active, daemons, reason, rest)
        state, more = _start(spec, state, rest, daemons)
        return state, (*actions, *more)
    return _start(spec, state, names, daemons)


def _allow(spec: MasterSpec, state: MasterState, names: Names) -> MasterState:
    """Clear the manual stop of these daemons, unless they are disabled."""
    allowed = frozenset(names)
    if allowed.isdisjoint(state.manually_stopped):
        return state
    remaining = tuple(name for name in state.manually_stopped if name not in allowed)
    return disabled.keep_stopped(spec, state.replace(manually_stopped=remaining))


def has_overlap(spec: MasterSpec) -> bool:
    """Return whether any daemon is configured with `overlap`."""
    return index_of(spec).has_overlap


def is_stopped(state: MasterState, name: str, daemons: Daemons) -> bool:
    """Return whether a daemon is inactive and has not been sent a Start event."""
    return dependencies.is_inactive(daemons.get(name, Down())) and name not in state.starting


def _start(spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons) -> Result:
    named = frozenset(names)
    names = dependencies.with_dependencies(spec, names)
    reloading = legion.find_reloading(spec, state, daemons)
    state = _allow(spec, state, names)
    if START in state.tasks:
        return state, ()  # the pending START task starts them
    requested = [
        daemon
        for daemon in index_of(spec).select(names)
        if daemon.name not in state.waiting
        and daemon.name not in state.restarting
        and (daemon.name in named or not dependencies.has_finished(daemons.get(daemon.name)))
    ]
    refusals = legion.log_refused_starts(state, requested)
    selected = legion.select_enabled(state, requested)
    inactive = [each for each in selected if is_stopped(state, each.name, daemons)]
    state = state.replace(pending_starts=state.pending_starts + len(inactive))
    state, actions = dependencies.start(state, inactive)
    enabled_names = tuple(each.name for each in selected)
    state = legion.restart_when_down(state, enabled_names, reloading, daemons)
    state, stop_actions = dependencies.cancel_stop(spec, state, enabled_names)
    state, more = dependencies.start_waiting(spec, state, daemons)
    # An explicit start skips the rest of the restart delay.
    restarts = tuple(
        Dispatch(name, Restart())
        for name in enabled_names
        if isinstance(daemons.get(name), Backoff)
    )
    return state, (*refusals, *actions, *stop_actions, *restarts, *more)


def start_triggered(spec: MasterSpec, state: MasterState, daemons: Daemons, now: Ns) -> Result:
    """Start the daemons that are due; on-demand daemons over the rate limit remain due."""
    actions: Actions = ()
    delayed = []
    for each in index_of(spec).select(state.due):
        if each.start == ON_DEMAND:
            admitted, state, more = throttle.admit_or_delay(
                state, throttle.on_demand_start(each.name), now
            )
            actions = (*actions, *more)
            if not admitted:
                delayed.append(each.name)
    due = frozenset(state.due).difference(delayed)
    state, more = _start_due(spec, state.replace(due=tuple(delayed)), due, daemons)
    return state, (*actions, *more)


def _start_due(
    spec: MasterSpec, state: MasterState, due: frozenset[str], daemons: Daemons
) -> Result:
    """Start the triggered daemons, except those that were stopped manually."""
    selected = legion.select_enabled(state, index_of(spec).select(due))
    inactive = [
        each
        for each in selected
        if is_stopped(state, each.name, daemons)
        and each.name not in state.waiting
        and each.name not in state.restarting  # its queued DaemonDown event starts it
    ]
    background_starts = (*state.background_starts, *(each.name for each in inactive))
    state = state.replace(
        background_starts=background_starts, pending_starts=state.pending_starts + len(inactive)
    )
    state, actions = dependencies.start(state, inactive)
    started = {each.name for each in inactive}
    busy = [each for each in selected if each.name not in started and is_scheduled(each)]
    overlapping: Names = ()
    if any(each.overlap for each in busy):
        names = tuple(each.name for each in busy if each.overlap)
        overlapping = overlap.find_overlapping_jobs(state, names, daemons)
        state, more, daemons = overlap.start_new_instances(spec, state, overlapping, daemons)
        state = state.replace(background_starts=(*state.background_starts, *overlapping))
        actions = (*actions, *more)
    logs = tuple(
        Log(ScheduledRunSkipped(each.name)) for each in busy if each.name not in overlapping
    )
    state, more = dependencies.start_waiting(spec, state, daemons)
    return state, (*logs, *actions, *more)


def _stop(spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons) -> Result:
    newly_stopped = tuple(name for name in names if name not in state.manually_stopped)
    if state.old_instances:
        names = (*names, *overlap.find_old_instances(state, names))
    # A reload in progress must no longer wait for these daemons to start again.
    cancelled = sum(name in newly_stopped for name in legion.find_reloading(spec, state, daemons))
    state = state.replace(
        pending_starts=max(0, state.pending_starts - cancelled),
        manually_stopped=(*state.manually_stopped, *newly_stopped),
        restarting=tuple(name for name in state.restarting if name not in names),
    )
    resets = tuple(
        Dispatch(name, Terminate()) for name in names if isinstance(daemons.get(name), Finished)
    )
    state, actions = dependencies.stop_with_dependents(spec, state, names, TERMINATE, daemons)
    return state, (*resets, *actions)


def replace(spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons) -> Result:
    """Stop these active daemons and start them again with the current configuration."""
    missing = {*names}.difference(state.restarting)
    selected = (each for each in index_of(spec).select(missing) if not is_scheduled(each))
    to_restart = legion.select_enabled(state, selected)
    state = state.replace(restarting=(*state.restarting, *(each.name for each in to_restart)))
    return dependencies.stop(spec, state, names, TERMINATE, daemons)


def _restart(  # noqa: PLR0917
    spec: MasterSpec,
    state: MasterState,
    names: Names,
    daemons: Daemons,
    reason: str,
    others: Names = (),
) -> Result:
    """Restart the named daemons. `others` are started next and may have to wait for them."""
    reloading = legion.find_reloading(spec, state, daemons)
    state = _allow(spec, state, names)
    if START in state.tasks:
        return state, ()
    requested = index_of(spec).select(names)
    refusals = legion.log_refused_starts(state, requested)
    names = tuple(daemon.name for daemon in legion.select_enabled(state, requested))
    state = legion.restart_when_down(
        state, (name for name in names if name not in state.restarting), reloading, daemons
    )
    state, actions = _restart_enabled(spec, state, names, daemons, reason, others)
    return state, (*refusals, *actions)


def _restart_enabled(  # noqa: PLR0917
    spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons, reason: str, others: Names
) -> Result:
    needed = set(dependencies.exclude_covered(spec, names, daemons))
    needed = needed - dependencies.find_non_propagating(spec, state, daemons)
    affected = {*names, *dependencies.with_dependents(spec, needed)}
    to_stop = tuple(
        name
        for name in index_of(spec).in_file_order(affected)
        if not is_stopped(state, name, daemons) and name not in state.restarting
    )
    concerned = {*to_stop, *others, *state.waiting}  # any of these may depend on a restarted daemon
    if set(to_stop) <= set(names) and not any(
        dependencies.is_ordered(daemon) for daemon in index_of(spec).select(concerned)
    ):
        # A Restart event produces no DaemonDown. Daemons in the stop queue, and predecessors that
        # no reload is replacing, therefore complete their stop and are then started again.
        must_stop = {
            n
            for n in dependencies.find_predecessors(state)
            if not legion.is_stopping_for_reload(daemons.get(n))
        }
        must_stop.update(name for name, _ in state.stop_queue)
        deferred = tuple(name for name in to_stop if name in must_stop)
        immediate = tuple(
            name
            for name in to_stop
            if name not in must_stop
            and not (name in state.starting and dependencies.is_inactive(daemons.get(name, Down())))
        )
        state, stop_actions = dependencies.cancel_stop(spec, state, immediate)
        state = state.replace(restarting=(*state.restarting, *deferred))
        return state, (*(Dispatch(name, Restart(reason)) for name in immediate), *stop_actions)
    to_restart = legion.select_enabled(state, index_of(spec).select(to_stop))
    state = state.replace(restarting=(*state.restarting, *(daemon.name for daemon in to_restart)))
    return dependencies.stop(spec, state, to_stop, reason, daemons)
