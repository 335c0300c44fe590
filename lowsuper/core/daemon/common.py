"""Start, stop and restart transitions shared by plain and smart daemons.

Common parameters: `spawns` counts the starts since the last stable run, `restart_times` lists the
restarts within the `max_restarts` window, and `first_attempt` means that the master state machine
is waiting for the outcome of this start.
"""

from __future__ import annotations

from lowsuper.core.backoff import choose_pause, count_spawns
from lowsuper.core.daemon.states import (
    AGAIN,
    CRASHED,
    DONE,
    DOWN,
    EXITED,
    FAILED,
    RELOADED,
    SLOW_START,
    STUCK,
    Awaiting,
    Backoff,
    Broken,
    Down,
    Looking,
    Over,
    Starting,
    Stopping,
    Up,
)
from lowsuper.core.events import (
    AwaitReady,
    CancelTimer,
    Check,
    DaemonConcluded,
    DaemonDown,
    DaemonEnded,
    DaemonSettled,
    DaemonWaits,
    KillDomain,
    Leave,
    Look,
    Reload,
    Restart,
    Say,
    SetTimer,
    Signal,
    Spawn,
    Unname,
)
from lowsuper.core.model import is_timed, min_uptime_of
from lowsuper.core.notes import DaemonDied, DaemonDone, DaemonEnding, DaemonGivenUp
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND, Ns, format_duration

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon.states import State
    from lowsuper.core.events import DaemonAction, Halt, Kill, Stop
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import RunId

    Actions = tuple[DaemonAction, ...]
    Times = tuple[Ns, ...]
    Result = tuple[State, Actions]


ONESHOT = "oneshot"
SAID_ONCE = ("notify", "fd", "log")  # a master that adopts the daemon has missed these
HEALTH_EVERY = 10 * SECOND
HEALTH_FAILS = 3


def is_smart(spec: DaemonSpec) -> bool:
    """Return whether the daemon is tracked through a pidfile."""
    return spec.pidfile is not None


def begin(
    spec: DaemonSpec, run: RunId, spawns: int, now: Ns, *, first: bool = False, recent: Times = ()
) -> Result:
    """Start the run that follows `run`, once the daemon's dependencies are ready.

    For a first attempt, the master state machine has already checked the dependencies.
    """
    if not first and needs_others(spec):
        waiting = Backoff(run, spawns, now, recent, waits=True)
        return waiting, (CancelTimer(), DaemonWaits(spec.name))
    return launch(spec, run, spawns, now, first=first, recent=recent)


def needs_others(spec: DaemonSpec) -> bool:
    """Return whether the daemon must wait for other daemons before every start."""
    return bool(spec.requires or spec.wants)


def launch(
    spec: DaemonSpec, run: RunId, spawns: int, now: Ns, *, first: bool = False, recent: Times = ()
) -> Result:
    """Start the run that follows `run`; for a smart daemon, check the pidfile first."""
    if is_smart(spec):
        looking = Looking(run + 1, spawns, first, recent=recent)
        return looking, (CancelTimer(), Look(run + 1))
    return spawn(run + 1, spawns, now, first=first, recent=recent)


def spawn(run: RunId, spawns: int, now: Ns, *, first: bool = False, recent: Times = ()) -> Result:
    """Spawn the program with run id `run`; `spawns` counts the earlier starts."""
    return (
        Starting(run, now, spawns + 1, first, recent),
        (Spawn(run), SetTimer(run, now + SLOW_START)),
    )


def retry(
    spec: DaemonSpec, run: RunId, spawns: int, pause: Ns, now: Ns, *, recent: Times = ()
) -> Result:
    """Start the run that follows `run` after `delay`, which may be 0."""
    if pause == 0:
        return begin(spec, run, spawns, now, recent=recent)
    return Backoff(run, spawns, now + pause, recent), (SetTimer(run, now + pause),)


class Verdict(Record):
    """The result of applying the restart policy to a daemon that has exited."""

    outcome: str  # RESTART, or as in Finished
    pause: Ns | None = None  # None: no restart
    recent: tuple[Ns, ...] = ()
    reason: str = ""  # why the daemon is marked as failed


def judge_end(
    spec: DaemonSpec, status: int | None, *, spawns: int, recent: Times, age: Ns, now: Ns
) -> Verdict:
    """Apply the restart policy to a daemon that has exited.

    Args:
        status: The wait status; None if it is unknown or the start failed.
        age: The duration of the run, which affects the restart delay.
    """
    is_oneshot = spec.kind == ONESHOT
    if has_succeeded(spec, status) and (is_oneshot or spec.restart != "always"):
        return Verdict(DONE if is_oneshot else EXITED)
    if spec.restart == "never":
        return Verdict(FAILED, reason="restart = never")
    if spec.max_restarts is not None:
        most, window = spec.max_restarts
        recent = tuple(at for at in recent if now - at < window)
        if len(recent) >= most:
            times = f"{most} time{'' if most == 1 else 's'} within {format_duration(window)}"
            return Verdict(FAILED, reason=f"restarted {times} (max_restarts)")
        recent = (*recent, now)
    return Verdict(AGAIN, choose_pause(spec, spawns, age), recent)


def follow(
    spec: DaemonSpec,
    run: RunId,
    spawns: int,
    verdict: Verdict,
    now: Ns,
    *,
    status: int | None = None,
    first: bool = False,
) -> Result:
    """Carry out a restart decision after the last process of `run` has exited."""
    if verdict.pause is None:
        return finish(spec, run, verdict, status, first=first)
    after, actions = retry(spec, run, spawns, verdict.pause, now, recent=verdict.recent)
    return after, (*actions, *unsettle(spec, first))


def has_succeeded(spec: DaemonSpec, status: int | None) -> bool:
    """Return whether a wait status is an exit with one of the daemon's `success_codes`."""
    return status is not None and not status & 0x7F and (status >> 8) & 0xFF in spec.success_codes


def conclude(spec: DaemonSpec, run: RunId, outcome: str, status: int | None) -> Result:
    """Enter the Finished state and notify the master state machine."""
    leave = (Leave(run),) if is_smart(spec) else ()
    over = Over(run, outcome, status)
    return over, (CancelTimer(), *leave, DaemonConcluded(spec.name, outcome == FAILED, status))


def come_up(spec: DaemonSpec, up: Up, *, first: bool, found: bool, now: Ns) -> tuple[Up, Actions]:
    """Enter the Up state, and start monitoring readiness if the daemon needs it.

    Args:
        up: The state to use if the daemon is ready immediately.
        adopted: The daemon was already running, so a one-time readiness notification is assumed to
            have been sent.
    """
    ready = spec.ready
    is_oneshot = spec.kind == ONESHOT
    told = ready is None or ready.kind == "pidfile" or (found and ready.kind in SAID_ONCE)
    if told and not is_oneshot:
        return become_ready(spec, up, first=first, since=up.since if found else now, now=now)
    timer: Actions = ()
    if spec.start_timeout is not None:
        timer = (SetTimer(up.run, Ns(now + spec.start_timeout)),)
    ask = () if is_oneshot else (AwaitReady(up.run),)
    return up.replace(ready=False, first=first), (*timer, *ask)


def become_ready(
    spec: DaemonSpec, up: Up, *, first: bool, since: Ns, now: Ns
) -> tuple[Up, Actions]:
    """Report readiness, begin the health checks, and count `min_uptime` from `since`."""
    actions = (DaemonSettled(spec.name, True, first), *begin_checks(spec, up.run, now))
    deadline = since + min_uptime_of(spec)
    if deadline <= now:
        return up, actions
    return up.replace(confirm_at=deadline), (SetTimer(up.run, deadline), *actions)


def begin_checks(spec: DaemonSpec, run: RunId, now: Ns) -> Actions:
    """Schedule the first health check of a daemon that has become ready."""
    if spec.health is None:
        return ()
    every = spec.health_every or HEALTH_EVERY
    return (Check(run, Ns(now + (every if spec.health_grace is None else spec.health_grace))),)


def go_down(spec: DaemonSpec, run: RunId, *, abandoned: bool = False) -> Result:
    """Enter the Down state, release the timer and pidfile, and notify the master."""
    leave = (Leave(run),) if is_smart(spec) else ()
    return Down(run), (CancelTimer(), *leave, DaemonDown(spec.name, abandoned))


def unsettle(spec: DaemonSpec, first: bool) -> Actions:
    """Report a failed start to the master state machine if it was the first attempt."""
    return (DaemonSettled(spec.name, False, True),) if first else ()


def sequel(event: Stop | Halt | Reload | Kill | Restart) -> str:
    """Return the `Stopping.then` value for a stop caused by this event."""
    match event:
        case Reload():
            return RELOADED
        case Restart():
            return AGAIN
        case _:
            return DOWN


def patience(spec: DaemonSpec) -> Ns:
    """Return the time allowed between the stop signal and SIGKILL."""
    assert spec.stop_timeout is not None, "stop_timeout must be set by apply_defaults"
    return spec.stop_timeout


def end(
    spec: DaemonSpec,
    state: Up | Awaiting,
    why: str,
    then: str,
    now: Ns,
    *,
    signal: int | None = None,
) -> tuple[Stopping, Actions]:
    """Send `signal` (default: the stop signal) and enter the Stopping state."""
    wait = patience(spec)
    signal = spec.stop_signal if signal is None else signal
    if isinstance(state, Up):
        gone, born = state.background, state.since
    else:
        gone, born = state.gone, state.born
    stopping = Stopping(state.run, now, now + wait, born, 0, state.pid, then, main_gone=gone)
    return stopping, (
        *unsettle(spec, state.first),
        Signal(state.run, signal, group=spec.stop_group, wakes=True),
        SetTimer(state.run, stopping.deadline),
        Say(DaemonEnding(spec.name, state.pid, signal, wait, why)),
    )


def end_for_next(spec: DaemonSpec, state: Up | Awaiting, now: Ns) -> Result:
    """Stop the daemon with its reload signal; the master then starts it again."""
    return end(spec, state, "reload", RELOADED, now, signal=spec.reload_signal)


def kill_now(
    state: Starting | Broken | Up, spawns: int, pid: int, then: str, now: Ns
) -> tuple[Stopping, Actions]:
    """Send SIGKILL without a graceful stop and enter the Stopping state."""
    deadline = now + STUCK
    stopping = Stopping(
        state.run, now, deadline, state.since, spawns, pid, then, killed=True, recent=state.recent
    )
    return stopping, (KillDomain(state.run), SetTimer(state.run, deadline))


def end_rest(
    spec: DaemonSpec,
    run: RunId,
    pid: int,
    *,
    born: Ns,
    spawns: int,
    status: int | None,
    gone: bool,
    then: str,
    now: Ns,
    recent: Times = (),
) -> Result:
    """Gracefully stop the remaining processes of a daemon.

    They may still hold the daemon's port, so they must exit before the next run starts.
    """
    deadline = now + patience(spec)
    stopping = Stopping(
        run,
        now,
        deadline,
        born,
        spawns,
        pid,
        then,
        main_gone=gone,
        status=status,
        recent=recent,
    )
    return stopping, (Signal(run, spec.stop_signal), SetTimer(run, deadline))


def die(
    spec: DaemonSpec,
    run: RunId,
    pid: int,
    *,
    born: Ns,
    spawns: int,
    status: int | None,
    left: bool,
    now: Ns,
    seen: bool = True,
    first: bool = False,
    recent: Times = (),
    oom: str = "",
    unconfirmed: bool = False,
) -> Result:
    """Handle the exit of a daemon's main process that was not asked to stop.

    Args:
        lookup_ok: False if the search for a smart daemon's new main process failed, and must be
            repeated before the next start.
        unconfirmed: The process had not reached `min_uptime`.
    """
    age = uptime = max(0, now - born)
    if unconfirmed or age < min_uptime_of(spec):
        born, uptime = now, 0  # a failed start does not shorten the restart delay
    spawns = count_spawns(spawns, uptime)
    quick = uptime if seen else 0
    verdict = judge_end(spec, status, spawns=spawns, recent=recent, age=quick, now=now)
    pause = None if spec.control else verdict.pause
    note = Say(DaemonDied(spec.name, pid, status, age, left, pause, spec.control, oom))
    if left:
        stopping, actions = end_rest(
            spec,
            run,
            pid,
            born=born,
            spawns=spawns,
            status=status,
            gone=True,
            then=CRASHED,
            now=now,
            recent=recent,
        )
        return stopping, (note, *actions, *unsettle(spec, first))
    unname = unname_after(spec, run)
    if spec.control:
        down, actions = go_down(spec, run)
        return down, (
            note,
            *unname,
            DaemonEnded(spec.name, known(status)),
            *unsettle(spec, first),
            *actions,
        )
    if pause is None:
        after, actions = finish(spec, run, verdict, status, first=first)
        if verdict.outcome != FAILED:
            oneshot = verdict.outcome == DONE
            note = Say(DaemonDone(spec.name, pid, known(status), age, oneshot))
        return after, (note, *unname, *actions)
    # `restart_times` enforces `max_restarts`; `spawns` independently determines the backoff.
    if pause == 0 and not needs_others(spec):
        after, actions = spawn(run + 1, spawns, now, recent=verdict.recent)
    else:
        after, actions = retry(spec, run, spawns, pause, now, recent=verdict.recent)
    actions = (*actions, *unsettle(spec, first))
    # Spawn before logging, to minimize restart latency.
    return after, (*unname, *actions, note)


def finish(
    spec: DaemonSpec, run: RunId, verdict: Verdict, status: int | None, *, first: bool
) -> Result:
    """Enter the Finished state, report the start outcome, and log a permanent failure."""
    over, actions = conclude(spec, run, verdict.outcome, status)
    if verdict.outcome == FAILED:
        # The failure of a scheduled daemon is not permanent: its next run still takes place.
        say = () if is_timed(spec) else (Say(DaemonGivenUp(spec.name, verdict.reason)),)
        return over, (
            *say,
            *unsettle(spec, first),
            *actions,
        )
    # Daemons that depend on a oneshot wait for its completion.
    settled = (DaemonSettled(spec.name, verdict.outcome == DONE, first),) if first else ()
    return over, (*settled, *actions)


def unname_after(spec: DaemonSpec, run: RunId) -> Actions:
    """Remove the pidfile of a finished run if lowsuper wrote it."""
    return (Unname(run),) if spec.daemonize else ()


def known(status: int | None) -> int:
    """Return the wait status, substituting exit code 1 if it is unknown."""
    return 1 << 8 if status is None else status
