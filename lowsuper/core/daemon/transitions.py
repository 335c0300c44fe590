"""Start, stop and restart transitions shared by plain and smart daemons.

Common parameters: `spawns` counts the starts since the last stable run, `restart_times` lists the
restarts within the `max_restarts` window, and `first_attempt` means that the master state machine
is waiting for the outcome of this start.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND, Ns, format_duration
from lowsuper.core.daemon.backoff import count_spawns, restart_delay
from lowsuper.core.daemon.states import (
    CRASHED,
    DONE,
    DOWN,
    EXITED,
    FAILED,
    KILL_TIMEOUT,
    RELOADED,
    RESTART,
    SLOW_SPAWN_TIMEOUT,
    AwaitingPidfile,
    Backoff,
    CheckingPidfile,
    Down,
    Finished,
    SpawnAborted,
    Starting,
    Stopping,
    Up,
)
from lowsuper.core.events import (
    AwaitDependencies,
    AwaitReady,
    CancelTimer,
    ControlDaemonExited,
    DaemonDown,
    DaemonFinished,
    FindRunning,
    KillProcesses,
    Log,
    ReleaseDaemon,
    Reload,
    RemoveDaemonPidfile,
    Restart,
    RunCommands,
    ScheduleHealthCheck,
    SendSignal,
    SetTimer,
    Spawn,
    StartOutcome,
)
from lowsuper.core.report.log_events import (
    DaemonCompleted,
    DaemonDied,
    DaemonFailed,
    DaemonStopping,
)
from lowsuper.core.spec.model import is_scheduled, min_uptime_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.base.units import RunId
    from lowsuper.core.daemon.states import State
    from lowsuper.core.events import DaemonAction, Kill, Stop, Terminate
    from lowsuper.core.spec.model import DaemonSpec

    Actions = tuple[DaemonAction, ...]
    Times = tuple[Ns, ...]
    Result = tuple[State, Actions]


ONESHOT = "oneshot"
ONE_TIME_READINESS = ("notify", "fd", "log")  # a master that adopts the daemon has missed these
DEFAULT_HEALTH_INTERVAL = 10 * SECOND
DEFAULT_HEALTH_FAILS = 3


def is_smart(spec: DaemonSpec) -> bool:
    """Return whether the daemon is tracked through a pidfile."""
    return spec.pidfile is not None


def start_run(
    spec: DaemonSpec,
    run: RunId,
    spawns: int,
    now: Ns,
    *,
    first_attempt: bool = False,
    restart_times: Times = (),
) -> Result:
    """Start the run that follows `run`, once the daemon's dependencies are ready.

    For a first attempt, the master state machine has already checked the dependencies.
    """
    if not first_attempt and has_dependencies(spec):
        waiting = Backoff(run, spawns, now, restart_times, awaits_dependencies=True)
        return waiting, (CancelTimer(), AwaitDependencies(spec.name))
    return launch(spec, run, spawns, now, first_attempt=first_attempt, restart_times=restart_times)


def has_dependencies(spec: DaemonSpec) -> bool:
    """Return whether the daemon must wait for other daemons before every start."""
    return bool(spec.requires or spec.wants)


def launch(
    spec: DaemonSpec,
    run: RunId,
    spawns: int,
    now: Ns,
    *,
    first_attempt: bool = False,
    restart_times: Times = (),
) -> Result:
    """Start the run that follows `run`; for a smart daemon, check the pidfile first."""
    if is_smart(spec):
        checking = CheckingPidfile(run + 1, spawns, first_attempt, restart_times=restart_times)
        return checking, (CancelTimer(), FindRunning(run + 1))
    return spawn(run + 1, spawns, now, first_attempt=first_attempt, restart_times=restart_times)


def spawn(
    run: RunId, spawns: int, now: Ns, *, first_attempt: bool = False, restart_times: Times = ()
) -> Result:
    """Spawn the program with run id `run`; `spawns` counts the earlier starts."""
    return (
        Starting(run, now, spawns + 1, first_attempt, restart_times),
        (Spawn(run), SetTimer(run, now + SLOW_SPAWN_TIMEOUT)),
    )


def retry(
    spec: DaemonSpec, run: RunId, spawns: int, delay: Ns, now: Ns, *, restart_times: Times = ()
) -> Result:
    """Start the run that follows `run` after `delay`, which may be 0."""
    if delay == 0:
        return start_run(spec, run, spawns, now, restart_times=restart_times)
    return Backoff(run, spawns, now + delay, restart_times), (SetTimer(run, now + delay),)


class RestartDecision(Record):
    """The result of applying the restart policy to a daemon that has exited."""

    outcome: str  # RESTART, or as in Finished
    delay: Ns | None = None  # None: no restart
    restart_times: tuple[Ns, ...] = ()
    reason: str = ""  # why the daemon is marked as failed


def decide_restart(
    spec: DaemonSpec, status: int | None, *, spawns: int, restart_times: Times, age: Ns, now: Ns
) -> RestartDecision:
    """Apply the restart policy to a daemon that has exited.

    Args:
        status: The wait status; None if it is unknown or the start failed.
        age: The duration of the run, which affects the restart delay.
    """
    is_oneshot = spec.kind == ONESHOT
    if has_succeeded(spec, status) and (is_oneshot or spec.restart != "always"):
        return RestartDecision(DONE if is_oneshot else EXITED)
    if spec.restart == "never":
        return RestartDecision(FAILED, reason="restart = never")
    if spec.max_restarts is not None:
        limit, window = spec.max_restarts
        restart_times = tuple(at for at in restart_times if now - at < window)
        if len(restart_times) >= limit:
            times = f"{limit} time{'' if limit == 1 else 's'} within {format_duration(window)}"
            return RestartDecision(FAILED, reason=f"restarted {times} (max_restarts)")
        restart_times = (*restart_times, now)
    return RestartDecision(RESTART, restart_delay(spec, spawns, age), restart_times)


def apply_decision(
    spec: DaemonSpec,
    run: RunId,
    spawns: int,
    decision: RestartDecision,
    now: Ns,
    *,
    status: int | None = None,
    first_attempt: bool = False,
) -> Result:
    """Carry out a restart decision after the last process of `run` has exited."""
    if decision.delay is None:
        return finish(spec, run, decision, status, first_attempt=first_attempt)
    new_state, actions = retry(
        spec, run, spawns, decision.delay, now, restart_times=decision.restart_times
    )
    return new_state, (*actions, *report_failed_start(spec, first_attempt))


def has_succeeded(spec: DaemonSpec, status: int | None) -> bool:
    """Return whether a wait status is an exit with one of the daemon's `success_codes`."""
    return status is not None and not status & 0x7F and (status >> 8) & 0xFF in spec.success_codes


def enter_finished(spec: DaemonSpec, run: RunId, outcome: str, status: int | None) -> Result:
    """Enter the Finished state and notify the master state machine."""
    release = (ReleaseDaemon(run),) if is_smart(spec) else ()
    finished = Finished(run, outcome, status)
    return finished, (CancelTimer(), *release, DaemonFinished(spec.name, outcome == FAILED, status))


def enter_up(
    spec: DaemonSpec, up: Up, *, first_attempt: bool, adopted: bool, now: Ns
) -> tuple[Up, Actions]:
    """Enter the Up state, and start monitoring readiness if the daemon needs it.

    Args:
        up: The state to use if the daemon is ready immediately.
        adopted: The daemon was already running, so a one-time readiness notification is assumed to
            have been sent.
    """
    ready = spec.ready
    is_oneshot = spec.kind == ONESHOT
    is_ready = (
        ready is None or ready.kind == "pidfile" or (adopted and ready.kind in ONE_TIME_READINESS)
    )
    if is_ready and not is_oneshot:
        return mark_ready(
            spec, up, first_attempt=first_attempt, since=up.since if adopted else now, now=now
        )
    timer: Actions = ()
    if spec.start_timeout is not None:
        timer = (SetTimer(up.run, Ns(now + spec.start_timeout)),)
    probe = () if is_oneshot else (AwaitReady(up.run),)
    return up.replace(ready=False, first_attempt=first_attempt), (*timer, *probe)


def mark_ready(
    spec: DaemonSpec, up: Up, *, first_attempt: bool, since: Ns, now: Ns
) -> tuple[Up, Actions]:
    """Report readiness, begin the health checks, and count `min_uptime` from `since`."""
    actions = (
        StartOutcome(spec.name, True, first_attempt),
        *start_health_checks(spec, up.run, now),
    )
    deadline = since + min_uptime_of(spec)
    if deadline <= now:
        return up, actions
    return up.replace(confirm_at=deadline), (SetTimer(up.run, deadline), *actions)


def start_health_checks(spec: DaemonSpec, run: RunId, now: Ns) -> Actions:
    """Schedule the first health check of a daemon that has become ready."""
    if spec.health is None:
        return ()
    interval = spec.health_every or DEFAULT_HEALTH_INTERVAL
    return (
        ScheduleHealthCheck(
            run, Ns(now + (interval if spec.health_grace is None else spec.health_grace))
        ),
    )


def enter_down(spec: DaemonSpec, run: RunId, *, abandoned: bool = False) -> Result:
    """Enter the Down state, release the timer and pidfile, and notify the master."""
    release = (ReleaseDaemon(run),) if is_smart(spec) else ()
    return Down(run), (CancelTimer(), *release, DaemonDown(spec.name, abandoned))


def report_failed_start(spec: DaemonSpec, first_attempt: bool) -> Actions:
    """Report a failed start to the master state machine if it was the first attempt."""
    return (StartOutcome(spec.name, False, True),) if first_attempt else ()


def step_after_stop(event: Stop | Terminate | Reload | Kill | Restart) -> str:
    """Return the `Stopping.then` value for a stop caused by this event."""
    match event:
        case Reload():
            return RELOADED
        case Restart():
            return RESTART
        case _:
            return DOWN


def stop_timeout(spec: DaemonSpec) -> Ns:
    """Return the time allowed between the stop signal and SIGKILL."""
    assert spec.stop_timeout is not None, "stop_timeout must be set by apply_defaults"
    return spec.stop_timeout


def stop_run(
    spec: DaemonSpec,
    state: Up | AwaitingPidfile,
    reason: str,
    then: str,
    now: Ns,
    *,
    signal: int | None = None,
) -> tuple[Stopping, Actions]:
    """Enter the Stopping state. `signal` replaces both `stop_command` and the stop signal."""
    timeout = stop_timeout(spec)
    if isinstance(state, Up):
        main_exited, started_at = state.background, state.since
    else:
        main_exited, started_at = state.exited, state.started_at
    stopping = Stopping(
        state.run, now, now + timeout, started_at, 0, state.pid, then, main_exited=main_exited
    )
    if signal is None and spec.stop_command and isinstance(state, Up):
        if spec.legion is not None:
            timeout //= 2  # leaves time for the stop signal
        return stopping.replace(command="stop_command"), (
            *report_failed_start(spec, state.first_attempt),
            CancelTimer(),
            Log(DaemonStopping(spec.name, state.pid, 0, timeout, reason)),
            RunCommands(state.run, "stop_command", now + timeout, state.pid),
        )
    signal = spec.stop_signal if signal is None else signal
    return stopping, (
        *report_failed_start(spec, state.first_attempt),
        SendSignal(state.run, signal, group=spec.stop_group, send_cont=True),
        SetTimer(state.run, stopping.deadline),
        Log(DaemonStopping(spec.name, state.pid, signal, timeout, reason)),
    )


def stop_for_reload(spec: DaemonSpec, state: Up | AwaitingPidfile, now: Ns) -> Result:
    """Stop the daemon with its reload signal; the master then starts it again."""
    stopping, actions = stop_run(spec, state, "reload", RELOADED, now, signal=spec.reload_signal)
    has_second_signal = spec.stop_signal and spec.reload_signal not in (None, spec.stop_signal)
    return stopping.replace(escalates=bool(has_second_signal) and spec.legion is None), actions


def send_stop_signal(spec: DaemonSpec, state: Stopping, reason: str, now: Ns) -> Result:
    """Send the stop signal as the second step of a stop. A legion's deadline never grows."""
    deadline = now + stop_timeout(spec) if spec.legion is None else max(now, state.deadline)
    return state.replace(escalates=False, deadline=deadline), (
        SendSignal(
            state.run, spec.stop_signal, spec.stop_group or state.main_exited, send_cont=True
        ),
        SetTimer(state.run, deadline),
        Log(DaemonStopping(spec.name, state.pid, spec.stop_signal, deadline - now, reason)),
    )


def enter_post_stop(spec: DaemonSpec, state: Stopping, now: Ns) -> Result:
    """Run `post_stop` for a run that has no processes left; `state.then` follows."""
    deadline = now + stop_timeout(spec)
    state = state.replace(
        command="post_stop",
        deadline=deadline,
        pid=0,
        main_exited=True,
        killed=False,
        stuck_logged=False,
    )
    return state, (CancelTimer(), RunCommands(state.run, state.command, deadline))


def kill_now(
    state: Starting | SpawnAborted | Up, spawns: int, pid: int, then: str, now: Ns
) -> tuple[Stopping, Actions]:
    """Send SIGKILL without a graceful stop and enter the Stopping state."""
    deadline = now + KILL_TIMEOUT
    stopping = Stopping(
        state.run,
        now,
        deadline,
        state.since,
        spawns,
        pid,
        then,
        killed=True,
        restart_times=state.restart_times,
    )
    return stopping, (KillProcesses(state.run), SetTimer(state.run, deadline))


def stop_remaining(
    spec: DaemonSpec,
    run: RunId,
    pid: int,
    *,
    started_at: Ns,
    spawns: int,
    status: int | None,
    main_exited: bool,
    then: str,
    now: Ns,
    restart_times: Times = (),
) -> Result:
    """Gracefully stop the remaining processes of a daemon.

    They may still hold the daemon's port, so they must exit before the next run starts.
    """
    deadline = now + stop_timeout(spec)
    stopping = Stopping(
        run,
        now,
        deadline,
        started_at,
        spawns,
        pid,
        then,
        main_exited=main_exited,
        status=status,
        restart_times=restart_times,
    )
    return stopping, (SendSignal(run, spec.stop_signal), SetTimer(run, deadline))


def handle_exit(
    spec: DaemonSpec,
    run: RunId,
    pid: int,
    *,
    started_at: Ns,
    spawns: int,
    status: int | None,
    has_processes: bool,
    now: Ns,
    lookup_ok: bool = True,
    first_attempt: bool = False,
    restart_times: Times = (),
    oom: str = "",
    unconfirmed: bool = False,
) -> Result:
    """Handle the exit of a daemon's main process that was not asked to stop.

    Args:
        lookup_ok: False if the search for a smart daemon's new main process failed, and must be
            repeated before the next start.
        unconfirmed: The process had not reached `min_uptime`.
    """
    age = uptime = max(0, now - started_at)
    if unconfirmed or age < min_uptime_of(spec):
        started_at, uptime = now, 0  # a failed start does not shorten the restart delay
    spawns = count_spawns(spawns, uptime)
    counted_uptime = uptime if lookup_ok else 0
    decision = decide_restart(
        spec, status, spawns=spawns, restart_times=restart_times, age=counted_uptime, now=now
    )
    delay = None if spec.control else decision.delay
    log = Log(DaemonDied(spec.name, pid, status, age, has_processes, delay, spec.control, oom))
    if has_processes:
        stopping, actions = stop_remaining(
            spec,
            run,
            pid,
            started_at=started_at,
            spawns=spawns,
            status=status,
            main_exited=True,
            then=CRASHED,
            now=now,
            restart_times=restart_times,
        )
        return stopping, (log, *actions, *report_failed_start(spec, first_attempt))
    cleanup = remove_own_pidfile(spec, run)
    is_done = decision.outcome == DONE and not spec.control
    if decision.outcome in (DONE, EXITED) and not spec.control:
        log = Log(DaemonCompleted(spec.name, pid, status_or_failure(status), age, is_done))
    if spec.post_stop:
        stopped = Stopping(run, now, now, started_at, spawns, pid, CRASHED, status=status).replace(
            restart_times=restart_times, first_attempt=first_attempt and is_done
        )
        new_state, actions = enter_post_stop(spec, stopped, now)
        report = report_failed_start(spec, first_attempt and not is_done)
        return new_state, (log, *cleanup, *actions, *report)
    if spec.control:
        down, actions = enter_down(spec, run)
        return down, (
            log,
            *cleanup,
            ControlDaemonExited(spec.name, status_or_failure(status)),
            *report_failed_start(spec, first_attempt),
            *actions,
        )
    if delay is None:
        new_state, actions = finish(spec, run, decision, status, first_attempt=first_attempt)
        return new_state, (log, *cleanup, *actions)
    # `restart_times` enforces `max_restarts`; `spawns` independently determines the backoff.
    if delay == 0 and not has_dependencies(spec):
        new_state, actions = spawn(run + 1, spawns, now, restart_times=decision.restart_times)
    else:
        new_state, actions = retry(
            spec, run, spawns, delay, now, restart_times=decision.restart_times
        )
    actions = (*actions, *report_failed_start(spec, first_attempt))
    # Spawn before logging, to minimize restart latency.
    return new_state, (*cleanup, *actions, log)


def finish(
    spec: DaemonSpec,
    run: RunId,
    decision: RestartDecision,
    status: int | None,
    *,
    first_attempt: bool,
) -> Result:
    """Enter the Finished state, report the start outcome, and log a permanent failure."""
    finished, actions = enter_finished(spec, run, decision.outcome, status)
    if decision.outcome == FAILED:
        # The failure of a scheduled daemon is not permanent: its next run still takes place.
        log = () if is_scheduled(spec) else (Log(DaemonFailed(spec.name, decision.reason)),)
        return finished, (
            *log,
            *report_failed_start(spec, first_attempt),
            *actions,
        )
    # Daemons that depend on a oneshot wait for its completion.
    report = (
        (StartOutcome(spec.name, decision.outcome == DONE, first_attempt),) if first_attempt else ()
    )
    return finished, (*report, *actions)


def remove_own_pidfile(spec: DaemonSpec, run: RunId) -> Actions:
    """Remove the pidfile of a finished run if lowsuper wrote it."""
    return (RemoveDaemonPidfile(run),) if spec.daemonize else ()


def status_or_failure(status: int | None) -> int:
    """Return the wait status, substituting exit code 1 if it is unknown."""
    return 1 << 8 if status is None else status
