# ruff: noqa: PLR0911  # one case per event
"""The CheckingPidfile state: adopt a smart daemon if it is running, and otherwise start it."""

from __future__ import annotations

from lowsuper.core.base.units import NO_LIMIT, Ns
from lowsuper.core.daemon.states import (
    DOWN,
    RESTART,
    AwaitingPidfile,
    Backoff,
    CheckingPidfile,
    Starting,
    Up,
)
from lowsuper.core.daemon.transitions import (
    ended_run,
    enter_down,
    enter_starting,
    enter_up,
    readiness_signal,
    report_failed_start,
    stop_remaining,
    stop_run,
)
from lowsuper.core.events import (
    FindRunning,
    Log,
    LookupFailed,
    PidfileLocked,
    PidfileUnlocked,
    ProcessFound,
    ProcessNotFound,
    Reload,
    SetTimer,
    Start,
    Stop,
    Terminate,
)
from lowsuper.core.report.log_events import (
    DaemonAdopted,
    PidfileInUse,
    PidfileProblem,
    WaitingForPidfile,
)
lazy from lowsuper.core.daemon.transitions import Result
lazy from lowsuper.core.events import DaemonEvent
lazy from lowsuper.core.spec.backoff import restart_delay
lazy from lowsuper.core.spec.model import DaemonSpec


def step_checking(spec: DaemonSpec, state: CheckingPidfile, event: DaemonEvent, now: Ns) -> Result:
    """Handle an event while checking whether the daemon is already running."""
    match event:
        case ProcessFound():
            return adopt(spec, state, event, now)
        case ProcessNotFound():
            return _on_not_running(spec, state, event, now)
        case LookupFailed():
            # Starting the daemon now could create a second instance.
            spawns = state.spawns + 1
            delay = restart_delay(spec, spawns, 0)
            backoff = Backoff(state.run, spawns, now + delay, state.restart_times)
            problem = PidfileProblem(spec.name, event.detail, delay)
            return backoff, (
                SetTimer(state.run, backoff.until),
                Log(problem),
                *report_failed_start(spec, state.first_attempt),
            )
        case PidfileLocked():
            # This event can repeat if yet another master acquires the lock first.
            log_event = PidfileInUse(spec.name, spec.pidfile or "", event.holder)
            locked = state.replace(first_attempt=False, locked=True)
            return locked, (Log(log_event), *report_failed_start(spec, state.first_attempt))
        case PidfileUnlocked() if state.locked:
            return state, (FindRunning(state.run),)
        case Stop() | Terminate() | Reload():
            down, actions = enter_down(spec, state.run)
            return down, (*report_failed_start(spec, state.first_attempt), *actions)
        case _:
            return state, ()


def step_checking_to_stop(
    spec: DaemonSpec, state: CheckingPidfile, event: DaemonEvent, now: Ns
) -> Result:
    """Handle an event while looking for a daemon that must not run on this node."""
    match event:
        case ProcessFound():
            up, actions = adopt(spec, state, event, now)
            assert isinstance(up, Up)
            logs = tuple(action for action in actions if isinstance(action, Log))
            new_state, more = stop_run(spec, up, state.stop_reason, DOWN, now)
            return new_state, (*logs, *more)
        case ProcessNotFound(has_processes=True):
            log_event = PidfileProblem(spec.name, f"{event.detail}; {state.stop_reason}")
            stopping, more = stop_remaining(spec, ended_run(state, DOWN, now))
            return stopping, (Log(log_event), *more)
        case LookupFailed():
            down, actions = enter_down(spec, state.run)
            return down, (Log(PidfileProblem(spec.name, event.detail)), *actions)
        case ProcessNotFound() | PidfileLocked():
            return enter_down(spec, state.run)  # a locked pidfile is left to the other master
        case Stop() | Terminate() | Reload():
            return enter_down(spec, state.run)
        case Start():
            return state.replace(stop_reason="", first_attempt=True), ()
        case _:
            return state, ()


def adopt(
    spec: DaemonSpec, state: CheckingPidfile | AwaitingPidfile, event: ProcessFound, now: Ns
) -> Result:
    """Adopt a running daemon that this master did not start."""
    started_at = min(event.started_at, now)
    log_event = DaemonAdopted(
        spec.name,
        event.pid,
        event.uid,
        event.gid,
        event.domain_type,
        now - started_at,
        event.reason,
    )
    up = Up(state.run, started_at, state.spawns, event.pid, restart_times=state.restart_times)
    up = up.replace(notified_until=state.notified_until, notified_with=state.notified_with)
    is_starting = bool(state.awaited_signal) and state.awaited_signal == readiness_signal(spec)
    up, actions = enter_up(
        spec, up, first_attempt=state.first_attempt, adopted=not is_starting, now=now
    )
    if not up.ready:
        up = up.replace(adopted_at=now)
    return up, (Log(log_event), *actions)


def _on_not_running(
    spec: DaemonSpec, state: CheckingPidfile, event: ProcessNotFound, now: Ns
) -> Result:
    """Start the daemon, unless processes from an earlier start still exist."""
    # A crash leaves the pidfile behind. If the file was removed, a successor may yet write it.
    if event.has_processes and event.main_exited and (spec.daemonize or event.should_log):
        return stop_leftovers(spec, state, event.detail, now)
    if event.has_processes:
        deadline = next_check(spec, now, now + spec.freq)
        waiting = AwaitingPidfile(
            state.run,
            now,
            deadline,
            now,
            state.spawns,
            0,
            first_attempt=state.first_attempt,
            main_lost=event.main_exited,
            exited=True,
            status=event.launcher_status,
            logged=True,
            detail=event.detail,
            restart_times=state.restart_times,
            awaited_signal=state.awaited_signal,
        )
        log_event = WaitingForPidfile(spec.name, 0, waiting.status, event.detail, spec.freq)
        return waiting, (SetTimer(state.run, deadline), Log(log_event))
    log = (Log(PidfileProblem(spec.name, event.detail)),) if event.should_log else ()
    starting = Starting(state.run, now, state.spawns + 1, state.first_attempt, state.restart_times)
    new_state, actions = enter_starting(spec, starting)
    return new_state, (*log, *actions)


def stop_leftovers(
    spec: DaemonSpec, state: CheckingPidfile | AwaitingPidfile, detail: str, now: Ns
) -> Result:
    """Stop processes that will never write a pidfile and may hold the daemon's port; then start."""
    problem = PidfileProblem(spec.name, f"{detail}; stopping leftover processes first")
    stopping, actions = stop_remaining(spec, ended_run(state, RESTART, now))
    return stopping, (Log(problem), *actions, *report_failed_start(spec, state.first_attempt))


def start_deadline(spec: DaemonSpec, since: Ns) -> Ns | None:
    """Return when a launch without a valid pidfile is stopped, or None for never."""
    if spec.start_timeout is None or spec.start_timeout == NO_LIMIT:
        return None
    if spec.ready is None or spec.ready.kind == "pidfile":
        return since + spec.start_timeout
    # The timeout was chosen for the readiness probe, which only begins after the pidfile.
    return since + max(spec.start_timeout, spec.freq)


def next_check(spec: DaemonSpec, since: Ns, wanted: Ns) -> Ns:
    """Return `wanted`, or the start deadline if that is earlier."""
    deadline = start_deadline(spec, since)
    return wanted if deadline is None else min(wanted, deadline)
