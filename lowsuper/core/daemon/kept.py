"""What `keep_children` changes in the steps of a daemon.

Signals go only to the main process. When that exits, the run leaves the state machine with its
other processes, so the state machine sees a run without any. `core.master.kept` takes over.
"""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.core.base.signals import SIGKILL
from lowsuper.core.daemon.states import Starting, Stopping, Up
from lowsuper.core.daemon.transitions import graceful_signal, stop_timeout
from lowsuper.core.events import Exited, KillProcesses, Log, RunKept, SendSignal, SignalMain
from lowsuper.core.report.log_events import DaemonKilled, MainProcessKilled
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.daemon.states import State
lazy from lowsuper.core.daemon.transitions import Result
lazy from lowsuper.core.events import DaemonAction, DaemonEvent
lazy from lowsuper.core.spec.model import DaemonSpec

type Step = Callable[[DaemonSpec, State, DaemonEvent, Ns], Result]


def step(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns, plain_step: Step) -> Result:
    """Handle an event like `plain_step`, but spare the processes other than the main one."""
    new_state, actions = plain_step(spec, state, event, now)
    if isinstance(event, Exited) and event.has_processes and _has_main(state):
        if isinstance(new_state, Up):
            return new_state, actions  # it has forked into the background, so they are the daemon
        new_state, actions = plain_step(spec, state, event.replace(has_processes=False), now)
        kept = RunKept(spec.name, state.run, graceful_signal(spec), stop_timeout(spec))
        return new_state, (kept, *actions)
    if isinstance(new_state, Stopping) and _has_main(new_state):
        return new_state, tuple(map(_spare_children, actions))
    return new_state, actions


def _has_main(state: State) -> bool:
    """Return whether a run has a main process whose end leaves the others alone."""
    match state:
        case Up():
            return not state.background
        case Stopping():
            # Without a pid, the program was never executed, and any process is lowsuper's.
            return bool(state.pid) and not (state.main_exited or state.kills_all)
        case _:
            return isinstance(state, Starting)


def _spare_children(action: DaemonAction) -> DaemonAction:
    match action:
        case SendSignal(run=run, signal=signal):
            return SignalMain(run, signal)
        case KillProcesses(run=run):
            return SignalMain(run, SIGKILL)
        case Log(event=DaemonKilled(name=name, pid=pid, waited=waited)):
            return Log(MainProcessKilled(name, pid, waited))
        case _:
            return action
