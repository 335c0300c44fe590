"""`stop --kill`: an ordinary stop, in which SIGKILL to all processes replaces the first step."""

from __future__ import annotations

from lowsuper.core.daemon.states import KILL_TIMEOUT, Stopping
from lowsuper.core.events import KillProcesses, Log, SendSignal, SetTimer
from lowsuper.core.report.log_events import DaemonKilled, DaemonStopping
from lowsuper.core.spec.lifecycle import POST_STOP
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon.kept import Step
lazy from lowsuper.core.daemon.states import State
lazy from lowsuper.core.daemon.transitions import Result
lazy from lowsuper.core.events import DaemonAction, DaemonEvent
lazy from lowsuper.core.spec.model import DaemonSpec


def step(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns, plain_step: Step) -> Result:
    """Stop a daemon like `plain_step`, but kill whatever that would wait for."""
    stopping, actions = plain_step(spec.replace(stop_command=()), state, event, now)
    if not isinstance(stopping, Stopping):
        return stopping, actions
    if stopping.command == POST_STOP and not isinstance(state, Stopping):
        return stopping, actions  # no process was left, and the cleanup follows a kill too
    deadline = now + KILL_TIMEOUT
    killed = stopping.replace(killed=True, deadline=deadline, kills_all=spec.keep_children)
    return killed, (
        *(each for each in actions if not _is_replaced(each)),
        KillProcesses(killed.run),
        SetTimer(killed.run, deadline),
        Log(DaemonKilled(spec.name, killed.pid, 0)),
    )


def _is_replaced(action: DaemonAction) -> bool:
    if isinstance(action, Log):
        return isinstance(action.event, DaemonStopping)
    return isinstance(action, SendSignal | KillProcesses | SetTimer)
