# ruff: noqa: PLR0911, RET503  # exhaustive match statements that end in assert_never
"""Event handling for smart daemons, which are tracked through a pidfile.

A smart daemon outlives the master: Stop and Reload leave it running. Before each start, the master
checks whether it is already running. After each start, the master waits for a valid pidfile. The
main pid may change, as in an in-place upgrade, so the daemon counts as exited only if the pidfile
identifies no successor.

A slow start is not a failure. While a launch has live processes, `freq` only triggers a warning;
only `start_timeout` stops them. The exception is a launch whose start command has failed or whose
daemon has exited, because its remaining processes may never write the pidfile.
"""

from __future__ import annotations

from lowsuper.core.base.errors import assert_never
from lowsuper.core.base.signals import SIGHUP, SIGINT, SIGQUIT, SIGTERM
from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.daemon import running
from lowsuper.core.daemon.backoff import count_spawns, restart_delay
from lowsuper.core.daemon.states import (
    CRASHED,
    DOWN,
    PIDFILE_MISMATCH,
    PIDFILE_OK,
    PIDFILE_RECHECK,
    PIDFILE_SUSPECT,
    PIDFILE_UNREADABLE,
    PIDFILE_UNWRITABLE,
    RESTART,
    UNREADY,
    AwaitingPidfile,
    Backoff,
    CheckingPidfile,
    Down,
    Finished,
    Starting,
    Up,
)
from lowsuper.core.daemon.transitions import (
    apply_decision,
    complete_stop,
    decide_restart,
    ended_run,
    enter_down,
    enter_post_stop,
    enter_starting,
    enter_up,
    handle_exit,
    remove_own_pidfile,
    report_failed_start,
    start_afresh,
    stop_for_reload,
    stop_remaining,
    stop_run,
    stop_timeout,
)
from lowsuper.core.events import (
    CancelTimer,
    ExecOk,
    Exited,
    FindRunning,
    KillDomainEmpty,
    Log,
    LookupFailed,
    PidfileChanged,
    PidfileLocked,
    PidfileUnlocked,
    PidfileWriteFailed,
    ProcessFound,
    ProcessNotFound,
    Reaped,
    Reload,
    Restart,
    SendSignal,
    SetTimer,
    Start,
    Stop,
    StopIfRunning,
    Terminate,
    TimerExpired,
    WriteDaemonPidfile,
)
from lowsuper.core.report.log_events import (
    DaemonAdopted,
    DaemonDied,
    DaemonLeftRunning,
    DaemonStarted,
    MainPidChanged,
    PidfileInUse,
    PidfileMismatch,
    PidfileOverdue,
    PidfileProblem,
    PidfileWaitFailed,
    WaitingForPidfile,
)
from lowsuper.core.spec.model import has_succeeded

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon.states import State
    from lowsuper.core.daemon.transitions import Result
    from lowsuper.core.events import DaemonAction, DaemonEvent
    from lowsuper.core.spec.model import DaemonSpec


MISMATCH_GRACE_PERIOD = 2 * SECOND
"""The delay before a running daemon's invalid pidfile is logged.

Many programs remove their pidfile shortly before they exit.
"""

WRITE_RETRY_DELAY = 10 * SECOND
"""The delay before a failed pidfile write is retried, for example on a full disk."""

REACTION_TIMEOUT = 8 * SECOND
"""How long an exit can be due to a reload signal that does not ask the daemon to stop."""

SUCCESSOR_TIMEOUT = SECOND
"""How long to wait for a new pid in the pidfile after the main process has failed.

After a failed in-place upgrade, the old process restores its pid.
"""


def step(
    spec: DaemonSpec, state: CheckingPidfile | AwaitingPidfile | Up, event: DaemonEvent, now: Ns
) -> Result:
    """Handle an event for a smart daemon; return the new state and the ordered actions."""
    if spec.legion is not None or not spec.survives:
        # These daemons must not be left running. A legion daemon could end up on two nodes, and a
        # daemon in the master's pid namespace would be killed without its stop signal.
        match event:
            case Stop():
                event = Terminate()
            case Reload():
                event = Reload(pidfile_changed=True)
    match state:
        case CheckingPidfile() if state.stop_reason:
            return _step_checking_to_stop(spec, state, event, now)
        case CheckingPidfile():
            return _step_checking(spec, state, event, now)
        case AwaitingPidfile():
            return _step_awaiting(spec, state, event, now)
        case Up():
            return _step_up(spec, state, event, now)
        case _:
            assert_never(state)


def step_shared(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns) -> Result | None:
    """Handle an event in a state that plain daemons share; return None if `plain` must do so."""
    if isinstance(state, Down | Finished) and isinstance(event, StopIfRunning):
        checking = CheckingPidfile(state.run + 1, 0, stop_reason=event.reason)
        return checking, (CancelTimer(), FindRunning(checking.run))
    if isinstance(state, Down) and isinstance(event, Start):
        checking = CheckingPidfile(state.run + 1, 0, True)
        checking = checking.replace(
            notified_until=state.notified_until, notified_with=state.notified_with
        )
        return checking, (CancelTimer(), FindRunning(checking.run))
    if isinstance(state, Starting) and isinstance(event, ExecOk):
        return _on_exec_ok(spec, state, event.pid, now)
    if isinstance(state, Starting) and isinstance(event, Exited):
        return _on_early_exit(spec, state, event, now)
    return None


def _step_checking(spec: DaemonSpec, state: CheckingPidfile, event: DaemonEvent, now: Ns) -> Result:
    """Handle an event while checking whether the daemon is already running."""
    match event:
        case ProcessFound():
            return _adopt(spec, state, event, now)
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


def _step_checking_to_stop(
    spec: DaemonSpec, state: CheckingPidfile, event: DaemonEvent, now: Ns
) -> Result:
    """Handle an event while looking for a daemon that must not run on this node."""
    match event:
        case ProcessFound():
            up, actions = _adopt(spec, state, event, now)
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


def _adopt(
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
    up, actions = enter_up(spec, up, first_attempt=state.first_attempt, adopted=True, now=now)
    return up, (Log(log_event), *actions)


def _on_not_running(
    spec: DaemonSpec, state: CheckingPidfile, event: ProcessNotFound, now: Ns
) -> Result:
    """Start the daemon, unless processes from an earlier start still exist."""
    # A crash leaves the pidfile behind. If the file was removed, a successor may yet write it.
    if event.has_processes and event.main_exited and (spec.daemonize or event.should_log):
        return _stop_leftovers(spec, state, event.detail, now)
    if event.has_processes:
        deadline = _next_check(spec, now, now + spec.freq)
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
        )
        log_event = WaitingForPidfile(spec.name, 0, waiting.status, event.detail, spec.freq)
        return waiting, (SetTimer(state.run, deadline), Log(log_event))
    log = (Log(PidfileProblem(spec.name, event.detail)),) if event.should_log else ()
    starting = Starting(state.run, now, state.spawns + 1, state.first_attempt, state.restart_times)
    new_state, actions = enter_starting(spec, starting)
    return new_state, (*log, *actions)


def _stop_leftovers(
    spec: DaemonSpec, state: CheckingPidfile | AwaitingPidfile, detail: str, now: Ns
) -> Result:
    """Stop processes that will never write a pidfile and may hold the daemon's port; then start."""
    problem = PidfileProblem(spec.name, f"{detail}; stopping leftover processes first")
    stopping, actions = stop_remaining(spec, ended_run(state, RESTART, now))
    return stopping, (Log(problem), *actions, *report_failed_start(spec, state.first_attempt))


def _on_exec_ok(spec: DaemonSpec, state: Starting, pid: int, now: Ns) -> Result:
    """Wait for the pidfile, or write it, after the start command was executed."""
    waiting = _awaiting_state(spec, state, pid, now)
    action = WriteDaemonPidfile(state.run) if spec.daemonize else FindRunning(state.run)
    return waiting, (SetTimer(state.run, waiting.deadline), action)


def _on_early_exit(spec: DaemonSpec, state: Starting, event: Exited, now: Ns) -> Result:
    """Handle an exit of the start command that arrives before ExecOk."""
    waiting = _awaiting_state(spec, state, 0, now)
    new_state, actions = _step_awaiting(spec, waiting, event, now)
    return new_state, (SetTimer(state.run, waiting.deadline), *actions)


def _awaiting_state(spec: DaemonSpec, state: Starting, pid: int, now: Ns) -> AwaitingPidfile:
    started_at = state.since
    deadline = max(now, _next_check(spec, started_at, now + spec.freq))
    return AwaitingPidfile(
        state.run,
        started_at,
        deadline,
        started_at,
        state.spawns,
        pid,
        first_attempt=state.first_attempt,
        restart_times=state.restart_times,
    )


def _start_deadline(spec: DaemonSpec, since: Ns) -> Ns | None:
    """Return when a launch without a valid pidfile is stopped, or None for never."""
    if spec.start_timeout is None:
        return None
    if spec.ready is None or spec.ready.kind == "pidfile":
        return since + spec.start_timeout
    # The timeout was chosen for the readiness probe, which only begins after the pidfile.
    return since + max(spec.start_timeout, spec.freq)


def _next_check(spec: DaemonSpec, since: Ns, wanted: Ns) -> Ns:
    """Return `wanted`, or the start deadline if that is earlier."""
    deadline = _start_deadline(spec, since)
    return wanted if deadline is None else min(wanted, deadline)


def _step_awaiting(  # noqa: C901, PLR0912
    spec: DaemonSpec, state: AwaitingPidfile, event: DaemonEvent, now: Ns
) -> Result:
    """Handle an event while waiting for a valid pidfile."""
    if state.exited and state.empty and isinstance(event, Terminate | Restart | Reload):
        return _cancel_wait(spec, state, event, now)
    result = running.handle_command(spec, state, event, now)
    if result is not None:
        return result
    match event:
        case ProcessFound():
            return _on_valid_pidfile(spec, state, event, now)
        case ProcessNotFound():
            state = state.replace(detail=event.detail)
            if event.launcher_status is not None and not state.main_lost:
                state = state.replace(status=event.launcher_status)
            if _has_launch_failed(spec, state, event, now):
                return _fail_run(spec, state, now)
            return _on_invalid_pidfile(spec, state, now, lookup_ok=True)
        case LookupFailed():
            return _on_invalid_pidfile(
                spec, state.replace(detail=event.detail), now, lookup_ok=False
            )
        case PidfileWriteFailed():
            return _fail_run(spec, state.replace(detail=event.detail), now)
        case Exited():
            # Race: a new main process, found while the exit event of its predecessor was still
            # queued, may have exited too.
            exited = state.replace(
                exited=True, status=event.status, oom=event.oom, empty=not event.has_processes
            )
            is_early = not (state.main_lost or state.overdue)
            if event.status == 0 and is_early and not (event.has_processes or spec.control):
                exited = exited.replace(delegated=True)
            return exited, (FindRunning(state.run),)
        case KillDomainEmpty() if state.exited:
            return state.replace(empty=True), (FindRunning(state.run),)
        case Reaped() if state.main_lost and state.exited:
            return state.replace(status=event.status), (FindRunning(state.run),)
        case PidfileChanged():
            return state, (FindRunning(state.run),)
        case TimerExpired() if now >= state.deadline:
            # inotify may miss the change, for example on a network file system.
            return state.replace(expired=True), (FindRunning(state.run),)
        case Stop():
            return _release(spec, state, "stop", None)
        case Reload(pidfile_changed=True):
            return stop_for_reload(spec, state, now)  # the next run would check a different pidfile
        case Reload():
            return _release(spec, state, "reload", None)
        case _:
            return state, ()


def _has_launch_failed(
    spec: DaemonSpec, state: AwaitingPidfile, event: ProcessNotFound, now: Ns
) -> bool:
    """Return whether a launch without a valid pidfile has failed, whatever processes remain.

    A failed start command does not end the wait: pg_ctl, for example, fails if the server is slow.
    """
    if state.main_lost or not state.exited:
        return False
    if event.main_exited and state.expired:  # the process in the new pidfile has exited
        return True
    has_failed = state.status is not None and not has_succeeded(spec, state.status)
    return has_failed and now >= state.since + max(spec.freq, spec.start_timeout or 0)


def _cancel_wait(
    spec: DaemonSpec, state: AwaitingPidfile, event: Terminate | Restart | Reload, now: Ns
) -> Result:
    """Stop waiting for the pidfile of a daemon that has no processes left."""
    if isinstance(event, Restart):
        new_state, actions = start_afresh(spec, state, now)
        return new_state, (CancelTimer(), *report_failed_start(spec, state.first_attempt), *actions)
    down, actions = enter_down(spec, state.run)
    return down, (*report_failed_start(spec, state.first_attempt), *actions)


def _on_valid_pidfile(
    spec: DaemonSpec, state: AwaitingPidfile, event: ProcessFound, now: Ns
) -> Result:
    """Enter the Up state now that the pidfile identifies a verified process."""
    first_attempt, restart_times = state.first_attempt, state.restart_times
    if state.main_lost and event.pid == state.pid:
        # Race: the main process was found while the start command's exit event was still queued.
        up = Up(state.run, state.started_at, state.spawns, event.pid, restart_times=restart_times)
        up, actions = enter_up(spec, up, first_attempt=first_attempt, adopted=False, now=now)
        return up, (CancelTimer(), *actions)
    if state.main_lost and state.pid:
        up = Up(
            state.run,
            min(event.started_at, now),
            state.spawns,
            event.pid,
            restart_times=restart_times,
        )
        up, actions = enter_up(
            spec, up, first_attempt=first_attempt, adopted=state.was_ready, now=now
        )
        pid_changed = MainPidChanged(spec.name, state.pid, event.pid, event.reason)
        return up, (CancelTimer(), Log(pid_changed), *actions)
    if state.logged and not state.pid:  # started by an earlier master
        new_state, actions = _adopt(spec, state, event, now)
        return new_state, (CancelTimer(), *actions)
    up = Up(state.run, state.started_at, state.spawns, event.pid, restart_times=restart_times)
    up, actions = enter_up(spec, up, first_attempt=first_attempt, adopted=False, now=now)
    started = DaemonStarted(
        spec.name, event.pid, event.uid, event.gid, event.domain_type, max(0, now - state.since)
    )
    return up, (CancelTimer(), Log(started), *actions)


def _on_invalid_pidfile(
    spec: DaemonSpec, state: AwaitingPidfile, now: Ns, *, lookup_ok: bool
) -> Result:
    """Keep waiting, or fail the run, after a pidfile check found no valid process."""
    if state.main_lost and not state.pid:
        return _await_unseen_successor(spec, state, now, lookup_ok=lookup_ok)
    has_failed = state.main_lost and bool(state.status) and lookup_ok
    owns_pidfile = spec.daemonize and lookup_ok  # lowsuper writes the pidfile: no successor
    if _is_due_to_reload(state) and (state.empty or owns_pidfile or state.expired):
        return _restart_notified(spec, state, now)
    if state.main_lost and (state.empty or owns_pidfile or (has_failed and state.expired)):
        # No CancelTimer is needed: every following state sets or cancels the timer itself.
        exited = Exited(state.run, state.status, not state.empty, state.oom)
        return handle_exit(spec, state, exited, now, lookup_ok=lookup_ok)
    if not state.main_lost and not state.empty:
        return _still_starting(spec, state, now, lookup_ok=lookup_ok)
    if state.expired or (state.empty and not state.delegated):
        return _fail_run(spec, state, now)
    deadline = min(state.deadline, now + SUCCESSOR_TIMEOUT) if has_failed else state.deadline
    if state.logged and deadline == state.deadline:
        return state, ()
    timeout = max(0, deadline - now)
    log_event = WaitingForPidfile(
        spec.name, state.pid, state.status, state.detail, timeout, has_processes=not state.delegated
    )
    log = () if state.logged else (Log(log_event),)
    waiting = state.replace(logged=True, deadline=deadline)
    return waiting, (SetTimer(state.run, deadline), *log)


def _is_due_to_reload(state: AwaitingPidfile) -> bool:
    """Return whether the main process has exited in response to the signal of `notifypid`."""
    fatal_signal = (state.status or 0) & 0x7F
    return state.since < state.notified_until and fatal_signal in (0, state.notified_with)


def _restart_notified(spec: DaemonSpec, state: AwaitingPidfile, now: Ns) -> Result:
    """Start a daemon that has exited in response to a reload, regardless of its restart policy."""
    ended = ended_run(state, RESTART, now).replace(pid=state.pid, status=state.status)
    age = max(0, state.since - state.started_at)
    died = DaemonDied(spec.name, state.pid, state.status, age, not state.empty, 0, False, state.oom)
    if state.empty:
        new_state, actions = (enter_post_stop if spec.post_stop else complete_stop)(
            spec, ended, now
        )
        actions = (*remove_own_pidfile(spec, state.run), *actions)
    else:
        new_state, actions = stop_remaining(spec, ended)
    return new_state, (Log(died), *actions, *report_failed_start(spec, state.first_attempt))


def _await_unseen_successor(
    spec: DaemonSpec, state: AwaitingPidfile, now: Ns, *, lookup_ok: bool
) -> Result:
    """Wait for the successor of a main process that exited before the daemon could be adopted.

    That exit does not count for the restart policy.
    """
    if state.empty:
        return start_afresh(spec, state, now, first_attempt=state.first_attempt)
    if not state.expired:
        return state, ()
    if lookup_ok:
        return _stop_leftovers(spec, state, state.detail, now)
    deadline = now + spec.freq
    return state.replace(deadline=deadline, expired=False), (SetTimer(state.run, deadline),)


def _still_starting(
    spec: DaemonSpec, state: AwaitingPidfile, now: Ns, *, lookup_ok: bool
) -> Result:
    """Keep waiting for the pidfile of a launch that has live processes."""
    if not state.expired and (lookup_ok or not state.overdue):
        return state, ()
    deadline = _start_deadline(spec, state.since)
    if deadline is not None and now >= deadline and lookup_ok:
        return _fail_run(spec, state, now)
    waited = now - state.since
    # inotify normally reports the file, so the fallback checks back off. A failed lookup may have
    # used up that report, and is no evidence against the daemon: retry it after `freq`.
    at = (
        _next_check(spec, state.since, now + max(spec.freq, waited))
        if lookup_ok
        else now + spec.freq
    )
    log_event = PidfileOverdue(spec.name, state.detail, waited)
    warn = () if state.overdue else (Log(log_event),)
    # An unlimited wait must not hold up the master's own start.
    report_outcome = state.first_attempt and deadline is None
    new_state = state.replace(
        deadline=at,
        expired=False,
        overdue=True,
        first_attempt=state.first_attempt and not report_outcome,
    )
    return new_state, (SetTimer(state.run, at), *warn, *report_failed_start(spec, report_outcome))


def _fail_run(spec: DaemonSpec, state: AwaitingPidfile, now: Ns) -> Result:
    """Fail a run that timed out or exited without a valid pidfile.

    The restart delay is that of an immediate crash, unless the daemon had a main process. In that
    case the delay depends on the uptime of that process.
    """
    started_at = state.started_at if state.main_lost else now
    spawns = max(count_spawns(state.spawns, now - started_at), 1)
    waited = max(0, now - state.since)
    launcher = state.status if state.exited else None
    ended = ended_run(state, UNREADY, now).replace(spawns=spawns, status=launcher)
    report = report_failed_start(spec, state.first_attempt)
    if not state.empty:
        ended = ended.replace(
            started_at=started_at,
            pid=state.pid,
            main_exited=state.exited,
            then=CRASHED if state.main_lost else UNREADY,
        )
        new_state, actions = stop_remaining(spec, ended)
        log = Log(PidfileWaitFailed(spec.name, state.detail, launcher, waited, True, None))
        return new_state, (log, *actions, *report)
    decision = decide_restart(spec, ended, now)
    delay = decision.delay
    if spec.control and launcher is not None:
        # The control daemon has exited completely, so the master exits with its status.
        ended, delay = ended.replace(then=CRASHED), None
    if spec.post_stop:
        new_state, actions = enter_post_stop(spec, ended, now)
        actions = (*actions, *report)
    elif ended.then == CRASHED:
        new_state, actions = complete_stop(spec, ended, now)
        actions = (*report, *actions)
    else:
        new_state, actions = apply_decision(
            spec, ended, decision, now, first_attempt=state.first_attempt
        )
    log = Log(PidfileWaitFailed(spec.name, state.detail, launcher, waited, False, delay))
    return new_state, (log, *remove_own_pidfile(spec, state.run), *actions)


def _step_up(  # noqa: C901
    spec: DaemonSpec, state: Up, event: DaemonEvent, now: Ns
) -> Result:
    """Handle an event for a running smart daemon."""
    result = running.step(spec, state, event, now)
    if result is not None:
        return result
    match event:
        case Exited():
            return _on_main_exit(spec, state, event, now)
        case ProcessFound() if event.pid != state.pid:
            pid_changed = MainPidChanged(spec.name, state.pid, event.pid, event.reason)
            new_state, actions = _clear_mismatch(state)
            since = min(event.started_at, now)
            # The reload signal of `notifypid` was meant for the predecessor.
            moved = new_state.replace(pid=event.pid, since=since, notified_until=0, notified_with=0)
            return moved, (*actions, Log(pid_changed))
        case ProcessFound():
            return _clear_mismatch(state)
        case PidfileChanged():
            return state, (FindRunning(state.run),)
        case ProcessNotFound():
            return _on_mismatch(spec, state, event.detail, now)
        case TimerExpired() if state.pidfile_state in (PIDFILE_SUSPECT, PIDFILE_UNWRITABLE):
            return _retry_pidfile(state)
        case PidfileWriteFailed() | LookupFailed():
            return _on_pidfile_error(spec, state, event, now)
        case Stop():
            signal = spec.stop_signal if spec.notify_pid and spec.stop_signal else None
            return _release(spec, state, "stop", signal)
        case Reload(pidfile_changed=True):
            return stop_for_reload(spec, state, now)  # the next run would check a different pidfile
        case Reload():
            return _release_for_reload(spec, state, now)
        case _:
            return state, ()


def _on_main_exit(spec: DaemonSpec, state: Up, event: Exited, now: Ns) -> Result:
    """Check the pidfile for a successor after the main process has exited."""
    waiting = AwaitingPidfile(
        state.run,
        now,
        now + spec.freq,
        state.since,
        state.spawns,
        state.pid,
        main_lost=True,
        was_ready=state.ready,
        notified_until=state.notified_until,
        notified_with=state.notified_with,
        exited=True,
        status=event.status,
        oom=event.oom,
        empty=not event.has_processes,
        first_attempt=state.first_attempt,
        restart_times=state.restart_times,
    )
    _, actions = _clear_mismatch(state)
    return waiting, (*actions, FindRunning(state.run))


def _on_mismatch(spec: DaemonSpec, state: Up, detail: str, now: Ns) -> Result:
    """Handle a pidfile that no longer matches the running daemon; log this once per run."""
    log_event = PidfileMismatch(spec.name, state.pid, detail, rewritten=spec.daemonize)
    if not state.ready:
        return state, ()  # the timer is in use for `start_timeout`
    if spec.daemonize:
        # lowsuper owns this pidfile, so it restores the file immediately.
        log = (Log(log_event),) if state.pidfile_state == PIDFILE_OK else ()
        return state.replace(pidfile_state=max(state.pidfile_state, PIDFILE_MISMATCH)), (
            *log,
            WriteDaemonPidfile(state.run),
        )
    if state.pidfile_state == PIDFILE_OK:
        return state.replace(pidfile_state=PIDFILE_SUSPECT), (
            SetTimer(state.run, now + MISMATCH_GRACE_PERIOD),
        )
    if state.pidfile_state == PIDFILE_RECHECK:
        return state.replace(pidfile_state=PIDFILE_MISMATCH), (Log(log_event),)
    return state, ()


def _retry_pidfile(state: Up) -> Result:
    """Repeat the pidfile check or the failed write after its delay has expired."""
    if state.pidfile_state == PIDFILE_UNWRITABLE:
        return state, (WriteDaemonPidfile(state.run),)
    return state.replace(pidfile_state=PIDFILE_RECHECK), (FindRunning(state.run),)


def _on_pidfile_error(
    spec: DaemonSpec, state: Up, event: PidfileWriteFailed | LookupFailed, now: Ns
) -> Result:
    """Handle a failure to read or write a running daemon's pidfile; log it once per run."""
    if isinstance(event, LookupFailed) and state.pidfile_state >= PIDFILE_UNREADABLE:
        return state, ()
    log_event = PidfileMismatch(spec.name, state.pid, event.detail, False)
    log = () if state.pidfile_state >= PIDFILE_UNREADABLE else (Log(log_event),)
    if isinstance(event, PidfileWriteFailed):
        return state.replace(pidfile_state=PIDFILE_UNWRITABLE), (
            SetTimer(state.run, now + WRITE_RETRY_DELAY),
            *log,
        )
    new_state, actions = _clear_mismatch(state)
    return new_state.replace(pidfile_state=PIDFILE_UNREADABLE), (*actions, *log)


def _clear_mismatch(state: Up) -> tuple[Up, tuple[DaemonAction, ...]]:
    """Cancel a pending mismatch warning or pidfile rewrite."""
    if state.pidfile_state == PIDFILE_UNWRITABLE:
        return state.replace(pidfile_state=PIDFILE_MISMATCH), (CancelTimer(),)
    if state.pidfile_state not in (PIDFILE_SUSPECT, PIDFILE_RECHECK):
        return state, ()
    cancel = (CancelTimer(),) if state.pidfile_state == PIDFILE_SUSPECT else ()
    return state.replace(pidfile_state=PIDFILE_OK), cancel


def _release_for_reload(spec: DaemonSpec, state: Up, now: Ns) -> Result:
    """Leave the daemon running for the new configuration, and notify it if it has `notifypid`."""
    if not spec.notify_pid:
        return _release(spec, state, "reload", None)
    signal = SIGHUP if spec.reload_signal is None else spec.reload_signal
    _, actions = _release(spec, state, "reload", signal)
    timeout = stop_timeout(spec)
    if signal not in (spec.stop_signal, SIGTERM, SIGINT, SIGQUIT):
        timeout = min(timeout, REACTION_TIMEOUT)
    return Down(state.run, notified_until=now + timeout, notified_with=signal), actions


def _release(
    spec: DaemonSpec, state: Up | AwaitingPidfile, reason: str, signal: int | None
) -> Result:
    """Stop supervising the daemon, and send it `signal`, if given, without waiting."""
    notify = () if signal is None else (SendSignal(state.run, signal, group=spec.stop_group),)
    pid = 0 if isinstance(state, AwaitingPidfile) and state.exited else state.pid
    log_event = DaemonLeftRunning(spec.name, pid, reason, signal)
    down, actions = enter_down(spec, state.run)
    return down, (
        *notify,
        Log(log_event),
        *report_failed_start(spec, state.first_attempt),
        *actions,
    )
