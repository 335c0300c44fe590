"""The master's reaction when a daemon becomes ready, stops, completes or fails."""

from __future__ import annotations

from lowsuper.core.base.errors import assert_never
from lowsuper.core.daemon import Down, Finished
from lowsuper.core.daemon.states import FAILED
from lowsuper.core.events import (
    AwaitDependencies,
    DaemonDown,
    DaemonFinished,
    DaemonStateChanged,
    Log,
    RemoveDaemon,
    StartOutcome,
)
from lowsuper.core.master import dependencies, legion, overlap
from lowsuper.core.master.index import index_of
from lowsuper.core.master.states import ENDED, RELOADING, START, STOPPING, TERMINATE, MasterState
from lowsuper.core.report.log_events import DependencyUnavailable
from lowsuper.core.spec.model import is_scheduled, starts_with_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.master.states import Actions, Daemons, Result
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

    Outcome = StartOutcome | DaemonDown | DaemonFinished | AwaitDependencies | DaemonStateChanged

EXIT_ABANDONED = 125


def handle_notification(
    spec: MasterSpec, state: MasterState, event: Outcome, daemons: Daemons
) -> Result:
    """Handle a daemon's notification, starting or stopping the daemons that it affects."""
    match event:
        case StartOutcome():
            state = _on_start_outcome(spec, state, event)
            actions: Actions = ()
            if event.ok and state.old_instances:
                state, actions = overlap.stop_old_instances(spec, state, event.name, daemons)
        case DaemonDown():
            if event.abandoned:
                state = state.replace(code=state.code or EXIT_ABANDONED)
            state, actions = _on_down(spec, state, event.name)
        case DaemonFinished():
            state, actions = _on_finished(spec, state, event, daemons)
        case AwaitDependencies():
            state = state.replace(restart_waiting=(*state.restart_waiting, event.name))
            return dependencies.resume_restarts(spec, state, daemons)
        case DaemonStateChanged():
            return dependencies.resume_restarts(spec, state, daemons)
        case _:
            assert_never(event)
    if not state.waiting:
        return state, actions
    # A stop can also unblock a queued daemon whose dependencies were already ready.
    state, more = dependencies.start_waiting(spec, state, daemons)
    return state, (*actions, *more)


def find_fatal(
    spec: MasterSpec, state: MasterState, event: DaemonFinished, daemons: Daemons
) -> str | None:
    """Return the daemon whose failure now shuts the master down, if any."""
    daemon = _find_given_up(spec, state, event, daemons)
    if daemon is not None and (daemon.control or daemon.on_give_up == "exit"):
        return daemon.name
    return None


def _find_given_up(
    spec: MasterSpec, state: MasterState, event: DaemonFinished, daemons: Daemons
) -> DaemonSpec | None:
    """Return the daemon whose `on_give_up` action is now due, if any."""
    name, failed = _resolve_failure(state, event, daemons)
    daemon = index_of(spec).by_name.get(name)
    is_due = (
        daemon is not None
        and failed
        and state.phase != STOPPING
        and name not in state.restarting
        and (
            is_scheduled(daemon)
            or name not in dependencies.find_serving_old_instances(state, daemons)
        )
    )
    return daemon if is_due else None


def _resolve_failure(
    state: MasterState, event: DaemonFinished, daemons: Daemons
) -> tuple[str, bool]:
    """Return the configured daemon that an event concerns, and whether it has failed.

    The failure of a new process takes effect when the old one, which covered for it, exits.
    """
    name = next((owner for owner, alias in state.old_instances if alias == event.name), None)
    if name is None:
        return event.name, event.failed
    new = daemons.get(name)
    return name, isinstance(new, Finished) and new.outcome == FAILED and name not in state.starting


def _on_start_outcome(spec: MasterSpec, state: MasterState, event: StartOutcome) -> MasterState:
    if not event.first:
        return state
    state = dependencies.mark_start_outcome(state, event.name)
    background_starts = dependencies.without(state.background_starts, event.name)
    state = state.replace(
        pending_starts=max(0, state.pending_starts - 1), background_starts=background_starts
    )
    return (
        state
        if event.ok or not state.waiting
        else dependencies.block_dependents(spec, state, event.name)
    )


def _on_down(
    spec: MasterSpec, state: MasterState, name: str, *, was_stopped: bool = True
) -> Result:
    """Handle a stopped daemon: discard it if unconfigured, or restart it if required."""
    state, actions = dependencies.mark_down(
        spec, state.replace(active_count=state.active_count - 1), name
    )
    if state.phase == STOPPING:
        return state, actions
    daemon = index_of(spec).by_name.get(name)
    if daemon is None:
        old_instances = tuple(pair for pair in state.old_instances if pair[1] != name)
        return state.replace(old_instances=old_instances), (*actions, RemoveDaemon(name))
    restart_pending, state = dependencies.pop_restart(state, name)
    if name in state.repeated:
        state = state.replace(repeated=tuple(each for each in state.repeated if each != name))
    if name in state.interrupted:
        rest = tuple(each for each in state.interrupted if each != name)
        due = tuple(dict.fromkeys((*state.due, name))) if was_stopped else state.due
        repeated = (*state.repeated, name) if was_stopped else state.repeated
        state = state.replace(interrupted=rest, due=due, repeated=repeated)
    is_reloading = was_stopped and state.phase == RELOADING and START not in state.tasks
    should_start = restart_pending or (is_reloading and starts_with_master(daemon))
    if should_start and legion.select_enabled(state, (daemon,)):
        # A start that is part of a reload has already been counted.
        state = state.replace(pending_starts=state.pending_starts + restart_pending)
        state, more = dependencies.start(state, (daemon,))
        actions = (*actions, *more)
    return state, actions


def _find_blocked_dependents(spec: MasterSpec, state: MasterState, name: str) -> list[DaemonSpec]:
    """Return the blocked daemons that directly require the named daemon."""
    return [each for each in index_of(spec).select(state.blocked) if name in each.requires]


def _on_finished(
    spec: MasterSpec, state: MasterState, event: DaemonFinished, daemons: Daemons
) -> Result:
    """Handle a finished daemon; if it failed, stop the daemons that require it."""
    restart_pending = event.name in state.restarting
    name, failed = _resolve_failure(state, event, daemons)
    is_fatal = find_fatal(spec, state, event, daemons) is not None
    given_up = _find_given_up(spec, state, event, daemons)
    if given_up is not None and given_up.on_give_up == "resign":
        state = legion.resign(state, given_up)
    # A daemon with a pending restart may have finished before it received the stop event.
    state, actions = _on_down(spec, state, event.name, was_stopped=False)
    if restart_pending or not failed or state.phase in (STOPPING, ENDED) or is_fatal:
        return state, actions
    unavailable = () if name in dependencies.find_non_propagating(spec, state, daemons) else (name,)
    dependents = tuple(
        other
        for other in dependencies.with_dependents(
            spec, dependencies.exclude_covered(spec, unavailable, daemons)
        )
        if other not in (name, *state.waiting)
        and not dependencies.is_inactive(daemons.get(other, Down()))
    )
    logs = (
        *(Log(DependencyUnavailable(other, name, started=True)) for other in dependents),
        *(
            Log(DependencyUnavailable(each.name, name, started=False))
            for each in _find_blocked_dependents(spec, state, name)
        ),
    )
    state, more = dependencies.stop_with_dependents(spec, state, unavailable, TERMINATE, daemons)
    return state, (*actions, *logs, *more)
