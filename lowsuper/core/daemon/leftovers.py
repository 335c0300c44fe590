"""The run of a scheduled job whose command has succeeded, but has left processes behind.

They may be doing the job's work, as under cron, so the run succeeds only when they have exited.
It stays in the Up state until then, with `background`. If they must be stopped, it has failed.
With `stop_leftovers`, they are only helpers, and are stopped at once.
"""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.core.daemon.states import UNREADY, Up
from lowsuper.core.daemon.transitions import handle_exit, stop_run
from lowsuper.core.events import Exited, KillDomainEmpty, Log, SetTimer, TimerExpired
from lowsuper.core.report.log_events import DaemonInBackground, StartTimedOut
from lowsuper.core.spec.model import has_succeeded, is_scheduled
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon.commands import DEFAULT_START_TIMEOUT
lazy from lowsuper.core.daemon.states import State
lazy from lowsuper.core.daemon.transitions import Result
lazy from lowsuper.core.events import DaemonAction, DaemonEvent
lazy from lowsuper.core.spec.model import DaemonSpec


def must_wait(spec: DaemonSpec, event: Exited) -> bool:
    """Return whether the exit of a main process leaves the result of its run open."""
    may_be_work = is_scheduled(spec) and not (spec.control or spec.stop_leftovers)
    return may_be_work and event.has_processes and has_succeeded(spec, event.status)


def is_waiting(state: State | None) -> bool:
    """Return whether only the leftovers of a job's run remain."""
    return type(state) is Up and state.job_status is not None


def begin_wait(spec: DaemonSpec, state: Up, event: Exited, now: Ns) -> Result:
    """Give the leftovers the rest of `start_timeout`, or else the default time."""
    if spec.start_timeout is None:
        deadline = now + DEFAULT_START_TIMEOUT
    else:
        deadline = state.since + spec.start_timeout
    waiting = state.replace(background=True, job_status=event.status)
    log_event = DaemonInBackground(spec.name, state.pid, now - state.since, event.status)
    return waiting, (SetTimer(state.run, deadline), Log(log_event))


def add_names(action: DaemonAction, describe: Callable[[], str]) -> DaemonAction:
    """Let a report about leftovers name them. No state machine can see the processes."""
    match action:
        case Log(event=StartTimedOut(has_leftovers=True) | DaemonInBackground() as event):
            return Log(event.replace(detail=describe()))
        case _:
            return action


def step(spec: DaemonSpec, state: Up, event: DaemonEvent, now: Ns) -> Result | None:
    """Handle an event during the wait; return None if the wait makes no difference to it."""
    match event:
        case KillDomainEmpty():
            return handle_exit(spec, state, Exited(state.run, state.job_status, False), now)
        case TimerExpired() if now < event.extended_until:
            return state, (SetTimer(state.run, event.extended_until),)
        case TimerExpired():  # the master also sends this when the next run is due
            log_event = StartTimedOut(
                spec.name, state.pid, now - state.since, "", has_leftovers=True
            )
            stopping, actions = stop_run(spec, state, "left behind", UNREADY, now)
            # A retry would repeat the work of a command that has succeeded.
            return stopping.replace(is_hopeless=True), (Log(log_event), *actions)
        case _:
            return None
