"""Readiness, health checks and operator commands for running daemons of both kinds."""

from __future__ import annotations

from lowsuper.core.daemon.common import (
    HEALTH_EVERY,
    HEALTH_FAILS,
    become_ready,
    begin_checks,
    end,
    is_smart,
)
from lowsuper.core.daemon.states import AGAIN, CRASHED, DOWN, UNREADY, Awaiting, Up
from lowsuper.core.events import (
    Absent,
    CancelTimer,
    Check,
    Checked,
    DaemonSettled,
    Deliver,
    Halt,
    Look,
    Ready,
    Rechecked,
    Reset,
    Restart,
    Say,
    Signal,
    Timer,
    Unready,
    WatchdogMissed,
)
from lowsuper.core.notes import (
    DaemonLate,
    DaemonReady,
    DaemonSignalled,
    DaemonSilent,
    DaemonUnwell,
)
from lowsuper.core.units import SIGABRT

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon.common import Result
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns


def step(  # noqa: PLR0911  # one case per event
    spec: DaemonSpec, state: Up, event: DaemonEvent, now: Ns
) -> Result | None:
    """Handle an event in the Up state; return None if `plain` or `smart` must handle it."""
    match event:
        case Ready() if not state.ready:
            up = state.replace(ready=True, first=False, finding="")
            said = Say(DaemonReady(spec.name, state.pid, max(0, now - state.since)))
            up, actions = become_ready(spec, up, first=state.first, since=now, now=now)
            return up, (CancelTimer(), said, *actions)
        case Timer() if state.confirm_at:
            return _confirm(spec, state, now)
        case Absent() if state.confirm_at:
            return state, ()  # the timer is in use; `_confirm_start` checks the pidfile again
        case Unready() if not state.ready:
            return state.replace(finding=event.finding), ()
        case Timer() if not state.ready:
            return _late(spec, state, now)
        case Checked() | Rechecked():
            return _mind_health(spec, state, event, now)
        case WatchdogMissed():
            note = DaemonSilent(spec.name, state.pid, event.silence)
            then = CRASHED if spec.control else UNREADY  # a failure even if it exits with 0
            return _fail(spec, state, SIGABRT, then, note, why="watchdog", now=now)
        case Ready() | Unready():
            return state, ()
        case _:
            return ask(spec, state, event, now)


def _confirm(spec: DaemonSpec, state: Up, now: Ns) -> Result:
    """Report a successful start once the process has stayed up for `min_uptime`."""
    if now < state.confirm_at:
        return state, ()  # `start_timeout` expired just as the daemon became ready
    look = (Look(state.run),) if is_smart(spec) else ()
    return state.replace(confirm_at=0), (DaemonSettled(spec.name, True, False), *look)


def ask(spec: DaemonSpec, state: Up | Awaiting, event: DaemonEvent, now: Ns) -> Result | None:
    """Handle an operator command; return None for any other event."""
    match event:
        case Halt(why=why):
            return end(spec, state, why, DOWN, now)
        case Restart(why=why):
            return end(spec, state, why, AGAIN, now)
        case Reset():
            return state.replace(spawns=0, recent=()), ()
        case Deliver(signal=signal, why=why):
            if not state.pid or (isinstance(state, Awaiting) and state.gone):
                return state, ()
            note = DaemonSignalled(spec.name, state.pid, signal, why)
            return state, (Signal(state.run, signal, group=False), Say(note))
        case _:
            return None


def _mind_health(spec: DaemonSpec, state: Up, event: Checked | Rechecked, now: Ns) -> Result:
    """Count consecutive failed health checks, and stop the daemon at the limit."""
    if not state.ready:
        return state, ()
    if spec.health is None or isinstance(event, Rechecked):
        return _forget_misses(state), begin_checks(spec, state.run, now)
    finding = event.finding
    again = Check(state.run, now + (spec.health_every or HEALTH_EVERY))
    if not finding:
        return _forget_misses(state), (again,)
    misses = state.misses + 1
    if misses < (spec.health_fails or HEALTH_FAILS):
        return state.replace(misses=misses, finding=finding), (again,)
    note = DaemonUnwell(spec.name, state.pid, misses, finding)
    # UNREADY counts the run as a failure even if the daemon then exits with 0.
    return _fail(spec, state, spec.stop_signal, UNREADY, note, why="health", now=now)


def _forget_misses(state: Up) -> Up:
    return state.replace(misses=0, finding="") if state.misses else state


def _late(spec: DaemonSpec, state: Up, now: Ns) -> Result:
    silent = (
        "the command is still running" if spec.kind == "oneshot" else "readiness was not reported"
    )
    finding = state.finding or silent
    note = DaemonLate(spec.name, state.pid, max(0, now - state.since), finding)
    why = "not ready in time"
    return _fail(spec, state, spec.stop_signal, UNREADY, note, why=why, now=now)


def _fail(
    spec: DaemonSpec,
    state: Up,
    signal: int,
    then: str,
    note: DaemonLate | DaemonSilent | DaemonUnwell,
    *,
    why: str,
    now: Ns,
) -> Result:
    """Stop a faulty daemon without resetting its failure counters."""
    after, actions = end(spec, state, why, then, now, signal=signal)
    # A run that never started successfully counts as zero uptime for the restart delay.
    born = now if isinstance(note, DaemonLate) or state.confirm_at else after.born
    after = after.replace(spawns=state.spawns, recent=state.recent, born=born)
    return after, (Say(note), *actions)
