# ruff: noqa: RET503  # match statements end in assert_never
"""The state machine of `lowsuper run`: wait for the daemons, run the command, stop them.

`step` is pure and handles every event in every state. `run.front` performs the actions and supplies
the events. The daemons are supervised by the master, a separate process.
"""

from __future__ import annotations

from lowsuper.core.errors import assert_never
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND, SIGHUP, SIGINT, SIGKILL, SIGTERM, Ns

ENDING = (SIGHUP, SIGINT, SIGTERM)
EXIT_CONFIG, EXIT_FAILED = 78, 125
PATIENCE: Ns = 10 * SECOND
"""The time that the command gets between SIGTERM and SIGKILL."""

WAITING, RUNNING, STOPPING, ENDED = "waiting", "running", "stopping", "ended"


class Front(Record):
    """The state of the `lowsuper run` front process."""

    phase: str = WAITING
    code: int | None = None  # the exit code; None until the command exits or the run fails
    signals: int = 0  # the number of termination signals received
    master: bool = True
    stopping: bool = False


# Events.


class AllReady(Record):
    """Every daemon is ready."""


class NotReady(Record):
    """A daemon failed to start or timed out. The details have already been printed."""


class GivenUp(Record):
    """A daemon failed permanently after it had been ready."""

    name: str


class MasterStopping(Record):
    """The master has started to shut down, and has logged the reason."""


class MasterEnded(Record):
    """The master process has exited."""

    code: int  # 128 + N if killed by signal N


class CommandEnded(Record):
    """The command has exited or could not be started."""

    code: int


class FrontSignalled(Record):
    """The front process received a signal."""

    signal: int


class PatienceOver(Record):
    """The command did not exit in time after SIGTERM."""


class Swept(Record):
    """The cleanup of leftover processes has finished."""

    clean: bool  # no process remains


# Actions.


class RunCommand(Record):
    """Run the command in the foreground. Results in a CommandExited event."""


class SignalCommand(Record):
    """Send a signal to the command's process group."""

    signal: int


class SetPatience(Record):
    """Post StopTimedOut after a delay, unless the command exits first."""

    after: Ns


class StopMaster(Record):
    """Stop all daemons, including smart ones, and the master. Results in MasterExited."""

    now: bool = False  # kill the daemons instead of stopping them gracefully


class Sweep(Record):
    """Terminate any leftover child processes. Results in a CleanupFinished event."""


class SayFront(Record):
    """Print a message to standard error."""

    text: str


class FinishFront(Record):
    """Exit the front process with this code."""

    code: int


TYPE_CHECKING = False
if TYPE_CHECKING:
    Event = (
        AllReady
        | NotReady
        | GivenUp
        | MasterStopping
        | MasterEnded
        | CommandEnded
        | FrontSignalled
        | PatienceOver
        | Swept
    )
    Action = RunCommand | SignalCommand | SetPatience | StopMaster | Sweep | SayFront | FinishFront
    Result = tuple[Front, tuple[Action, ...]]


# one case per event
def step(state: Front, event: Event, *, strict: bool) -> Result:  # noqa: C901, PLR0911
    """Return the new state and the actions to perform, in order.

    With `strict`, the command is terminated when a daemon fails or the master stops.
    """
    match event:
        case AllReady() if state.phase == WAITING:
            return state.replace(phase=RUNNING), (RunCommand(),)
        case NotReady() if state.phase == WAITING:
            return _stop(state.replace(code=EXIT_FAILED))
        case MasterStopping():
            return _master_stops(state, strict=strict)
        case MasterEnded():
            return _master_ended(state, event.code)
        case GivenUp() if state.phase == RUNNING and strict:
            return _end_command(state, f"{event.name} has failed")
        case CommandEnded() if state.phase == RUNNING:
            return _stop(state if state.code is not None else state.replace(code=event.code))
        case FrontSignalled():
            return _signalled(state, event.signal)
        case PatienceOver() if state.phase == RUNNING:
            say = SayFront("the command did not exit after SIGTERM; sending SIGKILL")
            return state, (say, SignalCommand(SIGKILL))
        case Swept() if state.phase == STOPPING:
            code = EXIT_FAILED if not event.clean or state.code is None else state.code
            return state.replace(phase=ENDED), (FinishFront(code),)
        case (
            AllReady()  # repeated after a jail restart
            | NotReady()
            | GivenUp()
            | CommandEnded()
            | PatienceOver()
            | Swept()
        ):
            return state, ()
        case _:
            assert_never(event)


def _stop(state: Front) -> Result:
    """Stop the daemons, because the command has exited or will not be started."""
    state = state.replace(phase=STOPPING)
    if not state.master:
        return state, (Sweep(),)
    if state.stopping:
        return state, ()
    return state.replace(stopping=True), (StopMaster(),)


def _end_command(state: Front, why: str) -> Result:
    """Terminate the command because of a supervision failure, and set exit code 125."""
    if state.code is not None:
        return state, ()
    say = SayFront(f"{why}; terminating the command")
    return state.replace(code=EXIT_FAILED), (say, SignalCommand(SIGTERM), SetPatience(PATIENCE))


def _master_stops(state: Front, *, strict: bool) -> Result:
    state = state.replace(stopping=True)
    match state.phase:
        case "waiting":
            return state.replace(phase=STOPPING, code=EXIT_FAILED), ()
        case "running" if strict:
            return _end_command(state, "the daemons are being stopped")
        case "running":
            return state, (SayFront("the daemons are being stopped while the command runs"),)
        case _:
            return state, ()


def _master_ended(state: Front, code: int) -> Result:
    was_stopping, state = state.stopping, state.replace(master=False, stopping=False)
    match state.phase:
        case "waiting":
            # Callers rely on the exit code for an invalid configuration.
            code = EXIT_CONFIG if code == EXIT_CONFIG else EXIT_FAILED
            return state.replace(phase=STOPPING, code=code), (Sweep(),)
        case "running" if was_stopping and code not in (EXIT_FAILED, 128 + SIGKILL):
            return state, ()  # the exit was expected
        case "running":
            return _end_command(state, f"the master exited with status {code}")
        case "stopping" if code == EXIT_FAILED or not was_stopping or code == 128 + SIGKILL:
            return state.replace(code=EXIT_FAILED), (Sweep(),)
        case "stopping":
            return state, (Sweep(),)
        case _:
            return state, ()


def _signalled(state: Front, signal: int) -> Result:
    if signal not in ENDING:
        return state, (SignalCommand(signal),) if state.phase == RUNNING else ()
    state = state.replace(signals=state.signals + 1)
    again = state.signals > 1
    match state.phase:
        case "waiting":
            return _stop(state.replace(code=128 + signal))
        case "running" if not again:
            return state, (SignalCommand(signal),)
        case "running":
            say = SayFront(
                "received a second termination signal; killing the command and all daemons"
            )
            stop = (StopMaster(now=True),) if state.master else ()
            return state.replace(stopping=True), (say, SignalCommand(SIGKILL), *stop)
        case "stopping" if state.master and (again or signal == SIGINT):
            # A first SIGTERM may come from an init system that signalled the whole cgroup, command
            # included. Ctrl-C reaches this process only after the command has exited, so it counts
            # as a second request.
            return state, (StopMaster(now=True),)
        case _:
            return state, ()
