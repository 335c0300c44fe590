"""The master's reaction when a daemon becomes ready, stops, completes or fails."""

from __future__ import annotations

from lowsuper.core.daemon import Down, Over
from lowsuper.core.daemon.states import FAILED
from lowsuper.core.errors import assert_never
from lowsuper.core.events import (
    DaemonConcluded,
    DaemonDown,
    DaemonMoved,
    DaemonSettled,
    DaemonWaits,
    Forget,
    Say,
)
from lowsuper.core.master import legion, order
from lowsuper.core.master.states import DRAIN, ENDED, HALT, RELOADING, STOPPING, Master
from lowsuper.core.model import starts_with_master
from lowsuper.core.notes import DaemonNeeds

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.master.states import Actions, Daemons, Result
    from lowsuper.core.model import DaemonSpec, MasterSpec

    Outcome = DaemonSettled | DaemonDown | DaemonConcluded | DaemonWaits | DaemonMoved

EXIT_ABANDONED = 125


def hear(spec: MasterSpec, state: Master, event: Outcome, daemons: Daemons) -> Result:
    """Handle a daemon's notification, starting or stopping the daemons that it affects."""
    match event:
        case DaemonSettled():
            state = _settle(spec, state, event)
            actions: Actions = ()
            if event.ok and state.aside:
                from lowsuper.core.master import overlap

                state, actions = overlap.end(spec, state, event.name, daemons)
        case DaemonDown():
            code = state.code or (EXIT_ABANDONED if event.abandoned else 0)
            state, actions = _go_down(spec, state.replace(code=code), event.name)
        case DaemonConcluded():
            state, actions = _conclude(spec, state, event, daemons)
        case DaemonWaits():
            state = state.replace(resting=(*state.resting, event.name))
            return order.resume(spec, state, daemons)
        case DaemonMoved():
            return order.resume(spec, state, daemons)
        case _:
            assert_never(event)
    if not state.waiting:
        return state, actions
    # A stop can also unblock a queued daemon whose dependencies were already ready.
    state, more = order.start_waiting(spec, state, daemons)
    return state, (*actions, *more)


def is_fatal(spec: MasterSpec, state: Master, event: DaemonConcluded) -> bool:
    """Return whether this daemon's failure shuts the master down (`on_give_up = exit`)."""
    daemon = _find(spec, event.name)
    return (
        daemon is not None
        and event.failed
        and daemon.on_give_up == "exit"
        and state.phase != STOPPING
        and event.name not in state.returning
    )


def _find(spec: MasterSpec, name: str) -> DaemonSpec | None:
    return next((daemon for daemon in spec.daemons if daemon.name == name), None)


def _settle(spec: MasterSpec, state: Master, event: DaemonSettled) -> Master:
    if not event.first:
        return state
    state = order.note_settled(state, event.name)
    begun = tuple(name for name in state.begun if name != event.name)
    state = state.replace(unsettled=max(0, state.unsettled - 1), begun=begun)
    return state if event.ok or not state.waiting else order.block(spec, state, event.name)


def _go_down(spec: MasterSpec, state: Master, name: str, *, ended: bool = True) -> Result:
    """Handle a stopped daemon: discard it if unconfigured, or restart it if required."""
    state, actions = order.note_down(spec, state.replace(alive=state.alive - 1), name)
    if state.phase == STOPPING:
        return state, actions
    daemon = _find(spec, name)
    if daemon is None:
        aside = tuple(pair for pair in state.aside if pair[1] != name)
        return state.replace(aside=aside), (*actions, Forget(name))
    returns, state = order.take_returning(state, name)
    if name in state.repeated:
        state = state.replace(repeated=tuple(each for each in state.repeated if each != name))
    if name in state.cut_short:
        rest = tuple(each for each in state.cut_short if each != name)
        due = tuple(dict.fromkeys((*state.due, name))) if ended else state.due
        repeated = (*state.repeated, name) if ended else state.repeated
        state = state.replace(cut_short=rest, due=due, repeated=repeated)
    is_next = ended and state.phase == RELOADING and DRAIN not in state.todo
    again = returns or (is_next and starts_with_master(daemon))
    if again and legion.choose(state, (daemon,)):
        # A start that is part of a reload has already been counted.
        state = state.replace(unsettled=state.unsettled + returns)
        state, more = order.start(state, (daemon,))
        actions = (*actions, *more)
    return state, actions


def _find_let_down(spec: MasterSpec, state: Master, name: str) -> list[DaemonSpec]:
    """Return the blocked daemons that directly require the named daemon."""
    return [each for each in spec.daemons if each.name in state.blocked and name in each.requires]


def _conclude(spec: MasterSpec, state: Master, event: DaemonConcluded, daemons: Daemons) -> Result:
    """Handle a finished daemon; if it failed, stop the daemons that require it."""
    name, returns = event.name, event.name in state.returning
    covered = next((owner for owner, place in state.aside if place == name), None)
    # A daemon with a pending restart may have finished before it received the stop event.
    state, actions = _go_down(spec, state, name, ended=False)
    is_ending = state.phase in (STOPPING, ENDED)
    failed = event.failed
    if covered is not None:  # a failure of the new process affects dependents only now
        name, new = covered, daemons.get(covered)
        failed = isinstance(new, Over) and new.outcome == FAILED and name not in state.coming
    if returns or not failed or is_ending or is_fatal(spec, state, event):
        return state, actions
    lost = () if name in order.spares_dependents(spec, state, daemons) else (name,)
    there = tuple(
        other
        for other in order.with_dependents(spec, lost)
        if other not in (name, *state.waiting) and not order.is_idle(daemons.get(other, Down()))
    )
    says = (
        *(Say(DaemonNeeds(other, name, started=True)) for other in there),
        *(
            Say(DaemonNeeds(each.name, name, started=False))
            for each in _find_let_down(spec, state, name)
        ),
    )
    state, more = order.end_with_dependents(spec, state, lost, HALT, daemons)
    return state, (*actions, *says, *more)
