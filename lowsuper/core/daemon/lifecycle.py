"""Event handling for daemons with `pre_start`, `stop_command` or `post_stop`.

The commands add no states. `pre_start` is the first part of Starting; `stop_command` and
`post_stop` are the first and last part of Stopping. The state's `command` field names the running
key. Every RunCommands action is answered by CommandsFinished, at the latest at its deadline.
"""

from __future__ import annotations

from lowsuper.core.base.signals import SIGTERM
from lowsuper.core.daemon import plain
from lowsuper.core.daemon.commands import start_timeout
from lowsuper.core.daemon.states import Finished, Starting, Stopping
from lowsuper.core.daemon.transitions import (
    enter_post_stop,
    remove_own_pidfile,
    report_failed_start,
    send_stop_signal,
    spawn,
    step_after_stop,
    stop_timeout,
)
from lowsuper.core.events import (
    CancelTimer,
    CommandsFinished,
    Exited,
    Kill,
    KillDomainEmpty,
    Log,
    Reload,
    RemoveDaemonPidfile,
    Restart,
    RunCommands,
    SendSignal,
    SetTimer,
    Spawn,
    SpawnFailed,
    StartOutcome,
    Stop,
    Terminate,
    TimerExpired,
)
from lowsuper.core.report.log_events import DaemonStopped
from lowsuper.core.spec.lifecycle import POST_STOP, PRE_START, STOP_COMMAND

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.base.units import Ns
    from lowsuper.core.daemon.states import State
    from lowsuper.core.daemon.transitions import Result
    from lowsuper.core.events import DaemonAction, DaemonEvent
    from lowsuper.core.spec.model import DaemonSpec


def step(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns) -> Result:
    """Handle an event, inserting the commands before each spawn and after each stop."""
    if isinstance(event, CommandsFinished) and event.key != getattr(state, "command", ""):
        return state, ()
    if isinstance(state, Starting) and isinstance(event, CommandsFinished) and not event.error:
        return spawn(
            state.run,
            state.spawns - 1,
            now,
            first_attempt=state.first_attempt,
            restart_times=state.restart_times,
        )
    new_state, actions = _dispatch(spec, state, event, now)
    if isinstance(new_state, Stopping) and isinstance(event, Kill | Reload):
        # A forced reload is Kill followed by Reload. Only a forced shutdown skips `post_stop`.
        new_state = new_state.replace(forced=isinstance(event, Kill))
    stop_log = tuple(filter(_is_stop_log, actions))
    if stop_log and spec.post_stop and isinstance(state, Stopping) and not state.forced:
        stopped = state.replace(status=event.status) if isinstance(event, Exited) else state
        new_state, actions = enter_post_stop(spec, stopped, now)
        return new_state, (*stop_log, *remove_own_pidfile(spec, state.run), *actions)
    if spec.pre_start and isinstance(new_state, Starting) and Spawn(new_state.run) in actions:
        others = (each for each in actions if not isinstance(each, Spawn | SetTimer))
        run = RunCommands(new_state.run, PRE_START, now + start_timeout(spec))
        return new_state.replace(command=PRE_START), (CancelTimer(), *others, run)
    return new_state, actions


def _is_stop_log(action: DaemonAction) -> bool:
    return isinstance(action, Log) and isinstance(action.event, DaemonStopped)


def _dispatch(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns) -> Result:
    result = None
    if isinstance(state, Starting) and state.command:
        result = _step_pre_start(spec, state, event, now)
    elif isinstance(state, Stopping):
        if state.command == STOP_COMMAND:
            result = _step_stop_command(spec, state, event, now)
        elif state.command == POST_STOP:
            result = _step_post_stop(spec, state, event, now)
        elif isinstance(event, CommandsFinished):  # an interrupted `pre_start`
            result = plain.on_stopped(spec, state, now)
    return result or plain.dispatch(spec, state, event, now)


def _step_pre_start(
    spec: DaemonSpec, state: Starting, event: DaemonEvent, now: Ns
) -> Result | None:
    match event:
        case CommandsFinished(error=error):
            failure = SpawnFailed(state.run, PRE_START, 0, "", cloned=False, advice=error)
            # The time spent in the command is not uptime, so it does not shorten the restart delay.
            return plain.dispatch(spec, state.replace(since=now), failure, now)
        case Stop() | Terminate() | Reload() | Restart() | Kill():
            deadline, then = now + stop_timeout(spec), step_after_stop(event)
            stopping = Stopping(state.run, now, deadline, now, 0, 0, then, command=PRE_START)
            new_state, actions = (
                plain.dispatch(spec, stopping, event, now)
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
            return plain.on_stopped(spec, state, now)
        case CommandsFinished() if state.killed:
            return state.replace(command=""), ()
        case CommandsFinished():
            return send_stop_signal(spec, state.replace(command=""), "after stop_command", now)
        case _:
            return None


def _step_post_stop(
    spec: DaemonSpec, state: Stopping, event: DaemonEvent, now: Ns
) -> Result | None:
    match event:
        case CommandsFinished():
            new_state, actions = plain.on_stopped(spec, state, now)
            # The exit was logged, and the pidfile removed, before the command began.
            rest = (
                each
                for each in actions
                if not (_is_stop_log(each) or isinstance(each, RemoveDaemonPidfile))
            )
            outcome = StartOutcome(spec.name, isinstance(new_state, Finished), True)
            return new_state, (outcome, *rest) if state.first_attempt else tuple(rest)
        case Stop() | Terminate() | Reload() | Restart() | Kill() if state.first_attempt:
            new_state, actions = plain.dispatch(
                spec, state.replace(first_attempt=False), event, now
            )
            return new_state, (*report_failed_start(spec, True), *actions)
        case Exited() | KillDomainEmpty() | SpawnFailed() | TimerExpired():
            return state, ()  # late events of the finished run
        case _:
            return None
