# ruff: noqa: RET503  # exhaustive match statements that end in assert_never
"""Event handling for smart daemons, which are tracked through a pidfile.

A smart daemon outlives the master: Stop and Reload leave it running. Before each start, the master
checks whether it is already running. After each start, the master waits for a valid pidfile. The
main pid may change, as in an in-place upgrade, so the daemon counts as exited only if the pidfile
identifies no successor.

This module passes each event to the one for its state: `smart_checking`, `smart_awaiting` or
`smart_up`. `smart_release` leaves a daemon running, and `smart_stale` delays its readiness.
"""

from __future__ import annotations

from lowsuper.core.base.errors import assert_never
from lowsuper.core.daemon.states import (
    AwaitingPidfile,
    CheckingPidfile,
    Down,
    Finished,
    Starting,
    Up,
)
from lowsuper.core.events import (
    CancelTimer,
    ExecOk,
    Exited,
    FindRunning,
    Reload,
    Start,
    Stop,
    StopIfRunning,
    Terminate,
)
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon.smart_awaiting import on_early_exit, on_exec_ok, step_awaiting
lazy from lowsuper.core.daemon.smart_checking import step_checking, step_checking_to_stop
lazy from lowsuper.core.daemon.smart_up import step_up
lazy from lowsuper.core.daemon.states import State
lazy from lowsuper.core.daemon.transitions import Result
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.spec.model import DaemonSpec


def step(
    spec: DaemonSpec, state: CheckingPidfile | AwaitingPidfile | Up, event: DaemonEvent, now: Ns
) -> Result:
    """Handle an event for a smart daemon; return the new state and the ordered actions."""
    if spec.legion is not None or not spec.survives:
        # These daemons must not be left running. A legion daemon could end up on two nodes, and a
        # daemon in the master's pid namespace would be killed without its stop signal.
        match event:
            case Stop():
                event = Terminate()
            case Reload():
                event = Reload(pidfile_changed=True)
    match state:
        case CheckingPidfile() if state.stop_reason:
            return step_checking_to_stop(spec, state, event, now)
        case CheckingPidfile():
            return step_checking(spec, state, event, now)
        case AwaitingPidfile():
            return step_awaiting(spec, state, event, now)
        case Up():
            return step_up(spec, state, event, now)
        case _:
            assert_never(state)


def step_shared(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns) -> Result | None:
    """Handle an event in a state that plain daemons share; return None if `plain` must do so."""
    if isinstance(state, Down | Finished) and isinstance(event, StopIfRunning):
        checking = CheckingPidfile(state.run + 1, 0, stop_reason=event.reason)
        return checking, (CancelTimer(), FindRunning(checking.run))
    if isinstance(state, Down) and isinstance(event, Start):
        checking = CheckingPidfile(state.run + 1, 0, True)
        checking = checking.replace(
            notified_until=state.notified_until,
            notified_with=state.notified_with,
            awaited_signal=state.awaited_signal,
        )
        return checking, (CancelTimer(), FindRunning(checking.run))
    if isinstance(state, Starting) and isinstance(event, ExecOk):
        return on_exec_ok(spec, state, event.pid, now)
    if isinstance(state, Starting) and isinstance(event, Exited):
        return on_early_exit(spec, state, event, now)
    return None
