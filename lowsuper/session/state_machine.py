# ruff: noqa: RET503  # match statements end in assert_never
"""The state machine of `lowsuper run`: wait for the daemons, run the command, stop them.

`step` is pure and handles every event in every state. `session.front` performs the actions and
supplies the events. The daemons are supervised by the master, a separate process.
"""

from __future__ import annotations

lazy from typing import Final, Literal

from lowsuper.core.base.errors import EXIT_CONFIG, EXIT_FAILED, assert_never
from lowsuper.core.base.record import Record
from lowsuper.core.base.signals import SIGHUP, SIGINT, SIGKILL, SIGTERM
from lowsuper.core.base.units import SECOND, Ns

TERMINATION_SIGNALS = (SIGHUP, SIGINT, SIGTERM)
STOP_TIMEOUT: Ns = 10 * SECOND
"""The time that the command gets between SIGTERM and SIGKILL."""

WAITING: Final = "waiting"
RUNNING: Final = "running"
STOPPING: Final = "stopping"
ENDED: Final = "ended"


class RunnerState(Record):
    """The state of the `lowsuper run` front process."""

    phase: Literal["waiting", "running", "stopping", "ended"] = WAITING
    code: int | None = None  # the exit code; None until the command exits or the run fails
    signals: int = 0  # the number of termination signals received
    master_alive: bool = True
    master_stopping: bool = False


# Events.


class AllDaemonsReady(Record):
    """Every daemon is ready."""


class StartupFailed(Record):
    """A daemon failed to start or timed out. The details have already been printed."""


class DaemonFailed(Record):
    """A daemon failed permanently after it had been ready."""

    name: str


class MasterStopping(Record):
    """The master has started to shut down, and has logged the reason."""


class MasterExited(Record):
    """The master process has exited."""

    code: int  # 128 + N if killed by signal N


class CommandExited(Record):
    """The command has exited or could not be started."""

    code: int


class SignalReceived(Record):
    """The front process received a signal."""

    signal: int


class StopTimedOut(Record):
    """The command did not exit in time after SIGTERM."""


class CleanupFinished(Record):
    """The cleanup of leftover processes has finished."""

    clean: bool  # no process remains


# Actions.


class RunCommand(Record):
    """Run the command in the foreground. Results in a CommandExited event."""


class SignalCommand(Record):
    """Send a signal to the command's process group."""

    signal: int


class SetStopTimer(Record):
    """Post StopTimedOut after a delay, unless the command exits first."""

    after: Ns


class StopMaster(Record):
    """Stop all daemons, including smart ones, and the master. Results in MasterExited."""

    now: bool = False  # kill the daemons instead of stopping them gracefully


class KillLeftovers(Record):
    """Terminate any leftover child processes. Results in a CleanupFinished event."""


class PrintMessage(Record):
    """Print a message to standard error."""

    text: str


class ExitRunner(Record):
    """Exit the front process with this code."""

    code: int


type Event = (
    AllDaemonsReady
    | StartupFailed
    | DaemonFailed
    | MasterStopping
    | MasterExited
    | CommandExited
    | SignalReceived
    | StopTimedOut
    | CleanupFinished
)
type Action = (
    RunCommand
    | SignalCommand
    | SetStopTimer
    | StopMaster
    | KillLeftovers
    | PrintMessage
    | ExitRunner
)
type Result = tuple[RunnerState, tuple[Action, ...]]


# one case per event
def step(state: RunnerState, event: Event, *, strict: bool) -> Result:  # noqa: C901, PLR0911
    """Return the new state and the actions to perform, in order.

    With `strict`, the command is terminated when a daemon fails or the master stops.
    """
    match event:
        case AllDaemonsReady() if state.phase == WAITING:
            return state.replace(phase=RUNNING), (RunCommand(),)
        case StartupFailed() if state.phase == WAITING:
            return _stop(state.replace(code=EXIT_FAILED))
        case MasterStopping():
            return _on_master_stopping(state, strict=strict)
        case MasterExited():
            return _on_master_exit(state, event.code)
        case DaemonFailed() if state.phase == RUNNING and strict:
            return _terminate_command(state, f"{event.name} has failed")
        case DaemonFailed() if strict and state.code == 0 and not state.signals:
            # The master reports only failures that precede the stop request. After a signal,
            # the sender may also have terminated the daemons.
            return state.replace(code=EXIT_FAILED), ()
        case CommandExited() if state.phase == RUNNING:
            return _stop(state if state.code is not None else state.replace(code=event.code))
        case SignalReceived():
            return _on_signal(state, event.signal)
        case StopTimedOut() if state.phase == RUNNING:
            message = PrintMessage("the command did not exit after SIGTERM; sending SIGKILL")
            return state, (message, SignalCommand(SIGKILL))
        case CleanupFinished() if state.phase == STOPPING:
            code = EXIT_FAILED if not event.clean or state.code is None else state.code
            return state.replace(phase=ENDED), (ExitRunner(code),)
        case (
            AllDaemonsReady()  # repeated after a jail restart
            | StartupFailed()
            | DaemonFailed()
            | CommandExited()
            | StopTimedOut()
            | CleanupFinished()
        ):
            return state, ()
        case _:
            assert_never(event)


def _stop(state: RunnerState) -> Result:
    """Stop the daemons, because the command has exited or will not be started."""
    state = state.replace(phase=STOPPING)
    if not state.master_alive:
        return state, (KillLeftovers(),)
    if state.master_stopping:
        return state, ()
    return state.replace(master_stopping=True), (StopMaster(),)


def _terminate_command(state: RunnerState, reason: str) -> Result:
    """Terminate the command because of a supervision failure, and set exit code 125."""
    if state.code is not None:
        return state, ()
    message = PrintMessage(f"{reason}; terminating the command")
    return state.replace(code=EXIT_FAILED), (
        message,
        SignalCommand(SIGTERM),
        SetStopTimer(STOP_TIMEOUT),
    )


def _on_master_stopping(state: RunnerState, *, strict: bool) -> Result:
    state = state.replace(master_stopping=True)
    match state.phase:
        case "waiting":
            return state.replace(phase=STOPPING, code=EXIT_FAILED), ()
        case "running" if strict:
            return _terminate_command(state, "the daemons are being stopped")
        case "running":
            return state, (
                PrintMessage("the daemons are being stopped while the command is still running"),
            )
        case _:
            return state, ()


def _on_master_exit(state: RunnerState, code: int) -> Result:
    was_stopping = state.master_stopping
    state = state.replace(master_alive=False, master_stopping=False)
    match state.phase:
        case "waiting":
            # Callers rely on the exit code for an invalid configuration.
            code = EXIT_CONFIG if code == EXIT_CONFIG else EXIT_FAILED
            return state.replace(phase=STOPPING, code=code), (KillLeftovers(),)
        case "running" if was_stopping and code not in (EXIT_FAILED, 128 + SIGKILL):
            return state, ()  # the exit was expected
        case "running":
            return _terminate_command(state, f"the master exited with status {code}")
        case "stopping" if code == EXIT_FAILED or not was_stopping or code == 128 + SIGKILL:
            return state.replace(code=EXIT_FAILED), (KillLeftovers(),)
        case "stopping":
            return state, (KillLeftovers(),)
        case _:
            return state, ()


def _on_signal(state: RunnerState, signal: int) -> Result:
    if signal not in TERMINATION_SIGNALS:
        return state, (SignalCommand(signal),) if state.phase == RUNNING else ()
    state = state.replace(signals=state.signals + 1)
    is_repeated = state.signals > 1
    match state.phase:
        case "waiting":
            # The command has not started, so the run ends as if the signal had killed it.
            return _stop(state.replace(code=128 + signal))
        case "running" if not is_repeated:
            return state, (SignalCommand(signal),)
        case "running":
            message = PrintMessage(
                "received a second termination signal; killing the command and all daemons"
            )
            stop = (StopMaster(now=True),) if state.master_alive else ()
            return state.replace(master_stopping=True), (message, SignalCommand(SIGKILL), *stop)
        case "stopping" if state.master_alive and (is_repeated or signal == SIGINT):
            # A first SIGTERM may come from an init system that signalled the whole cgroup, command
            # included. Ctrl-C reaches this process only after the command has exited, so it counts
            # as a second request.
            return state, (StopMaster(now=True),)
        case _:
            return state, ()
