"""Event handling while `pre_start`, `stop_command` or `post_stop` runs.

The commands add no states. `pre_start` is the first part of Starting; `stop_command` and
`post_stop` are the first and last part of Stopping. The state's `command` field names the running
key. Every RunCommands action is answered by CommandsFinished, at the latest at its deadline.
`pre_start` also fills the daemon's volumes, and the deadline moves by the time that this takes.
"""

from __future__ import annotations

from lowsuper.core.base.signals import SIGTERM
from lowsuper.core.daemon import plain
from lowsuper.core.daemon.states import Starting, Stopping
from lowsuper.core.daemon.transitions import (
    complete_stop,
    graceful_signal,
    on_stopped,
    report_failed_start,
    send_stop_signal,
    spawn,
    step_after_stop,
    stop_timeout,
)
from lowsuper.core.events import (
    CommandsFinished,
    Exited,
    Kill,
    KillDomainEmpty,
    Reload,
    Restart,
    SendSignal,
    SetTimer,
    SpawnFailed,
    Stop,
    Terminate,
    TimerExpired,
)
from lowsuper.core.spec.lifecycle import POST_STOP, PRE_START, STOP_COMMAND
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon.transitions import Result
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.spec.model import DaemonSpec


def step(
    spec: DaemonSpec, state: Starting | Stopping, event: DaemonEvent, now: Ns
) -> Result | None:
    """Handle an event while commands run; return None if they make no difference to the event."""
    if isinstance(event, CommandsFinished) and event.key != state.command:
        return state, ()
    if isinstance(state, Starting):
        return _step_pre_start(spec, state, event, now)
    if state.command == STOP_COMMAND:
        return _step_stop_command(spec, state, event, now)
    if state.command == POST_STOP:
        return _step_post_stop(spec, state, event, now)
    # A stop has interrupted `pre_start`.
    return on_stopped(spec, state, now) if isinstance(event, CommandsFinished) else None


def _step_pre_start(
    spec: DaemonSpec, state: Starting, event: DaemonEvent, now: Ns
) -> Result | None:
    match event:
        case CommandsFinished(error=""):
            return spawn(state.replace(since=now, command=""))
        case CommandsFinished(error=error):
            failure = SpawnFailed(state.run, PRE_START, 0, "", cloned=False, advice=error)
            # The time spent in the command is not uptime, so it does not shorten the restart delay.
            return plain.step(spec, state.replace(since=now), failure, now)
        case Stop() | Terminate() | Reload() | Restart() | Kill():
            deadline = now + stop_timeout(spec)
            then = step_after_stop(event)
            stopping = Stopping(state.run, now, deadline, now, 0, 0, then, command=PRE_START)
            new_state, actions = (
                plain.step(spec, stopping, event, now)
                if isinstance(event, Kill)
                else (stopping, (SendSignal(state.run, SIGTERM), SetTimer(state.run, deadline)))
            )
            return new_state, (*actions, *report_failed_start(spec, state.first_attempt))
        case _:
            return None


def _step_stop_command(
    spec: DaemonSpec, state: Stopping, event: DaemonEvent, now: Ns
) -> Result | None:
    match event:
        case Exited(status=status, has_processes=has_processes):
            return state.replace(main_exited=True, status=status, empty=not has_processes), ()
        case KillDomainEmpty() if state.main_exited:
            return state.replace(empty=True), ()
        case CommandsFinished() if state.empty:
            return on_stopped(spec, state, now)
        case CommandsFinished() if state.killed:
            return state.replace(command=""), ()
        case CommandsFinished(error=error):
            signal = graceful_signal(spec) if error else spec.stop_signal
            state = state.replace(command="")
            return send_stop_signal(spec, state, signal, "after stop_command", now)
        case _:
            return None


def _step_post_stop(
    spec: DaemonSpec, state: Stopping, event: DaemonEvent, now: Ns
) -> Result | None:
    match event:
        case CommandsFinished():
            return complete_stop(spec, state, now)
        case Exited() | KillDomainEmpty() | SpawnFailed() | TimerExpired():
            return state, ()  # late events of the finished run
        case _:
            return None
