"""The entry point of the daemon state machine, and the states that handle each event.

Every event type needs a row. `step` ignores an event in any state that its row does not list, and
also ignores events that belong to a different run.
"""

from __future__ import annotations

from lowsuper.core import events
from lowsuper.core.daemon import plain
from lowsuper.core.daemon.states import (
    AwaitingPidfile,
    Backoff,
    CheckingPidfile,
    Down,
    Finished,
    SpawnAborted,
    Starting,
    Stopping,
    Up,
)
from lowsuper.core.daemon.transitions import is_smart
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon import kept, kill_request, lifecycle, policy, smart
lazy from lowsuper.core.daemon.states import State
lazy from lowsuper.core.daemon.transitions import Result
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.spec.model import DaemonSpec

_ACTIVE = (Starting, SpawnAborted, AwaitingPidfile, Up, Stopping)
"""The states in which the daemon may have processes."""

STATES_BY_EVENT: dict[type[DaemonEvent], tuple[type[State], ...]] = {
    # Commands.
    events.Start: (Down, CheckingPidfile, Stopping, Backoff, Finished),
    events.Stop: (CheckingPidfile, *_ACTIVE, Backoff, Finished),
    events.Reload: (CheckingPidfile, *_ACTIVE, Backoff, Finished),
    events.Kill: (Starting, SpawnAborted, Up, Stopping, Backoff, Finished),
    events.Restart: (*_ACTIVE, Backoff),
    events.SkipDelay: (Backoff,),
    events.DependenciesReady: (Backoff,),
    events.Terminate: (CheckingPidfile, *_ACTIVE, Backoff, Finished),
    events.StopIfRunning: (Down, Finished),
    events.ResetFailures: (*_ACTIVE, Backoff, Finished),
    # Readiness, health and timeouts.
    events.Ready: (Up,),
    events.NotReady: (Up,),
    events.HealthCheckResult: (Up,),
    events.PolicyChanged: (Starting, AwaitingPidfile, Up, Stopping, Backoff),
    events.CheckHealth: (Up,),
    events.WatchdogMissed: (Up,),
    events.TimerExpired: (Starting, AwaitingPidfile, Up, Stopping, Backoff),
    # Process events.
    events.ExecOk: (Starting, Stopping),
    events.SpawnFailed: (Starting, Stopping, Backoff),
    events.CommandsFinished: (Starting, Stopping),
    events.Exited: _ACTIVE,
    events.KillDomainEmpty: (SpawnAborted, AwaitingPidfile, Up, Stopping),
    # Pidfile events of smart daemons.
    events.PidfileChanged: (AwaitingPidfile, Up),
    events.ProcessFound: (CheckingPidfile, AwaitingPidfile, Up),
    events.ProcessNotFound: (CheckingPidfile, AwaitingPidfile, Up),
    events.LookupFailed: (CheckingPidfile, AwaitingPidfile, Up),
    events.PidfileWriteFailed: (AwaitingPidfile, Up),
    events.PidfileLocked: (CheckingPidfile,),
    events.PidfileUnlocked: (CheckingPidfile,),
    events.Reaped: (AwaitingPidfile,),
}


def step(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns) -> Result:
    """Handle an event for a daemon; return the new state and the ordered actions.

    Args:
        spec: The specification the daemon was last started with; `stop_timeout` must be set.
        now: CLOCK_MONOTONIC in nanoseconds; must not decrease between calls.
    """
    if (
        type(state) not in STATES_BY_EVENT[type(event)]
        or getattr(event, "run", state.run) != state.run
    ):
        return state, ()
    if type(event) is events.PolicyChanged:
        return policy.step(spec, state, event.before, now)
    if _is_kill_request(state, event):
        return kill_request.step(spec, state, event, now, _dispatch)
    if spec.keep_children:
        new_state, actions = kept.step(spec, state, event, now, _dispatch)
    else:
        new_state, actions = _dispatch(spec, state, event, now)
    if (
        spec.post_stop
        and isinstance(new_state, Stopping)
        and isinstance(event, events.Kill | events.Reload)
    ):
        # A forced reload is Kill followed by Reload. Only a forced shutdown skips `post_stop`.
        new_state = new_state.replace(forced=isinstance(event, events.Kill))
    return new_state, actions


def _is_kill_request(state: State, event: DaemonEvent) -> bool:
    """Return whether an event is `stop --kill`, or belongs to a lookup on its behalf."""
    if type(state) is CheckingPidfile:
        return state.stop_reason == events.KILL_REQUEST
    return type(event) is events.Terminate and event.reason == events.KILL_REQUEST


def _dispatch(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns) -> Result:
    """Pass an event of the current run to the most specific module that handles it."""
    if isinstance(state, CheckingPidfile | AwaitingPidfile) or (
        isinstance(state, Up) and is_smart(spec)
    ):
        return smart.step(spec, state, event, now)
    result = None
    if isinstance(state, Starting | Stopping) and state.command:
        result = lifecycle.step(spec, state, event, now)
    if result is None and is_smart(spec):
        result = smart.step_shared(spec, state, event, now)
    return result or plain.step(spec, state, event, now)
