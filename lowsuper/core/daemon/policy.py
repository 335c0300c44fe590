"""Derive a state's deadline again after the daemon's settings have changed in place.

`start_timeout` counts from the change. Every other time keeps its beginning, so a shorter one may
be over at once. These deadlines stay: the limit of a running job, the stop of a legion's daemon,
which must end within the lease, and the wait for the successor of a smart daemon's main process.
"""

from __future__ import annotations

from lowsuper.core.daemon import commands, running
from lowsuper.core.daemon.states import AwaitingPidfile, Backoff, Starting, Stopping, Up
from lowsuper.core.daemon.transitions import stop_timeout
from lowsuper.core.events import AwaitReady, CancelTimer, FindRunning, MoveDeadline, SetTimer
from lowsuper.core.spec.lifecycle import POST_STOP, PRE_START, STOP_COMMAND
from lowsuper.core.spec.model import HEALTH_FIELDS, is_scheduled, min_uptime_of
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon.smart_checking import next_check
lazy from lowsuper.core.daemon.states import State
lazy from lowsuper.core.daemon.transitions import Actions, Result
lazy from lowsuper.core.spec.backoff import restart_delay
lazy from lowsuper.core.spec.model import DaemonSpec


def step(spec: DaemonSpec, state: State, before: DaemonSpec | None, now: Ns) -> Result:
    """Handle `PolicyChanged`; return the new state and the ordered actions."""
    match state:
        case Up():
            return _update_up(spec, state, before, now)
        case AwaitingPidfile() if not (state.main_lost or state.empty):
            return _update_awaiting(spec, state, before, now)
        case Starting() if state.command and _differs(spec, before, "start_timeout"):
            return state, (MoveDeadline(state.run, PRE_START, now + commands.start_timeout(spec)),)
        case Stopping() if before and not state.killed and spec.legion is None:
            return _delay_kill(state, stop_timeout(spec) - stop_timeout(before), now)
        case Backoff() if before and not state.awaits_dependencies:
            return _delay_retry(state, _find_delay(spec, state) - _find_delay(before, state), now)
        case _:
            return state, ()


def _differs(spec: DaemonSpec, before: DaemonSpec | None, *fields: str) -> bool:
    return before is None or any(getattr(spec, each) != getattr(before, each) for each in fields)


def _update_unready(spec: DaemonSpec, state: Up, before: DaemonSpec | None, now: Ns) -> Actions:
    if state.stale_until:  # the result of the lookup sets the timer
        return (FindRunning(state.run),)
    actions: Actions = ()
    if _differs(spec, before, "start_timeout") and not is_scheduled(spec):
        timeout = spec.start_timeout
        actions = (SetTimer(state.run, now + timeout) if timeout else CancelTimer(),)
    has_new_probe = before and _differs(spec, before, "ready_every", "probe_timeout")
    if has_new_probe and running.needs_probe(spec, state):
        actions += (AwaitReady(state.run),)
    return actions


def _update_up(spec: DaemonSpec, state: Up, before: DaemonSpec | None, now: Ns) -> Result:
    if not state.ready:
        return state, _update_unready(spec, state, before, now)
    actions: Actions = ()
    added = min_uptime_of(spec) - min_uptime_of(before or spec)
    if state.confirm_at and added:
        state = state.replace(confirm_at=max(now, state.confirm_at + added))
        actions = (SetTimer(state.run, state.confirm_at),)
    if not _differs(spec, before, *HEALTH_FIELDS):
        return state, actions
    new_state, checks = running.restart_health_checks(spec, state, now)
    return new_state, (*actions, *checks)


def _update_awaiting(
    spec: DaemonSpec, state: AwaitingPidfile, before: DaemonSpec | None, now: Ns
) -> Result:
    if not _differs(spec, before, "start_timeout", "freq"):
        return state, ()
    since = now if _differs(spec, before, "start_timeout") else state.since
    deadline = max(now, next_check(spec, since, now + spec.freq))
    waiting = state.replace(since=since, deadline=deadline, expired=False)
    return waiting, (SetTimer(state.run, deadline),)


def _delay_kill(state: Stopping, added: Ns, now: Ns) -> Result:
    if not added:
        return state, ()
    state = state.replace(deadline=max(now, state.deadline + added))
    if state.command in (STOP_COMMAND, POST_STOP):
        return state, (MoveDeadline(state.run, state.command, state.deadline),)
    return state, (SetTimer(state.run, state.deadline),)


def _find_delay(spec: DaemonSpec, state: Backoff) -> Ns:
    """Return the delay that these settings choose if the last run has ended at once."""
    return restart_delay(spec, state.spawns, 0, len(state.restart_times[:-1]))


def _delay_retry(state: Backoff, added: Ns, now: Ns) -> Result:
    if not added:
        return state, ()
    state = state.replace(until=max(now, state.until + added))
    return state, (SetTimer(state.run, state.until),)
