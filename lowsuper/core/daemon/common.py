"""What the tables of the daemon machine share: how a start, an end and a retry begin."""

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
SAID_ONCE = ("notify", "fd", "log")  # kinds of readiness of which a later master hears nothing
HEALTH_EVERY = 10 * SECOND
HEALTH_FAILS = 3


def is_smart(spec: DaemonSpec) -> bool:
    """Return whether the daemon is governed by a pidfile."""
    return spec.pidfile is not None


def begin(
    spec: DaemonSpec, run: RunId, spawns: int, now: Ns, *, first: bool = False, recent: Times = ()
) -> Result:
    """Begin the run after `run`, as soon as those are ready that the daemon needs.

    Args:
        spec: the daemon.
        run: the last run.
        spawns: the starts since it last ran stably.
        now: the time.
        first: the outcome is told to the master machine, which has seen to those.
        recent: when it was restarted lately.
    """
    if not first and needs_others(spec):
        waiting = Backoff(run, spawns, now, recent, waits=True)
        return waiting, (CancelTimer(), DaemonWaits(spec.name))
    return launch(spec, run, spawns, now, first=first, recent=recent)


def needs_others(spec: DaemonSpec) -> bool:
    """Return whether others have to be ready at each start of the daemon."""
    return bool(spec.requires or spec.wants)


def launch(
    spec: DaemonSpec, run: RunId, spawns: int, now: Ns, *, first: bool = False, recent: Times = ()
) -> Result:
    """Begin the run after `run`; a smart daemon may be running already. Arguments: see `begin`."""
    if is_smart(spec):
        looking = Looking(run + 1, spawns, first, recent=recent)
        return looking, (CancelTimer(), Look(run + 1))
    return spawn(run + 1, spawns, now, first=first, recent=recent)


def spawn(run: RunId, spawns: int, now: Ns, *, first: bool = False, recent: Times = ()) -> Result:
    """Start the program as `run`; `spawns` counts the starts before it."""
    return (
        Starting(run, now, spawns + 1, first, recent),
        (Spawn(run), SetTimer(run, now + SLOW_START)),
    )


def retry(
    spec: DaemonSpec, run: RunId, spawns: int, pause: Ns, now: Ns, *, recent: Times = ()
) -> Result:
    """Begin the run after `run` after `pause`, or at once if there is none."""
    if pause == 0:
        return begin(spec, run, spawns, now, recent=recent)
    return Backoff(run, spawns, now + pause, recent), (SetTimer(run, now + pause),)


class Verdict(Record):
    """What becomes of a daemon that has ended without being asked."""

    outcome: str  # AGAIN, or as in Over
    pause: Ns | None = None  # before it starts again; None: it does not
    recent: tuple[Ns, ...] = ()
    reason: str = ""  # why it was given up


def judge_end(
    spec: DaemonSpec, status: int | None, *, spawns: int, recent: Times, age: Ns, now: Ns
) -> Verdict:
    """Return what the daemon's restart policy makes of its end.

    Args:
        spec: the daemon.
        status: its wait status; None: unknown, or it could not even be started.
        spawns: the starts since it last ran stably.
        recent: when it was restarted lately.
        age: how long it ran, for the pause.
        now: the time.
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
            return Verdict(FAILED, reason=f"it was restarted {times}")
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
    """Nothing of it is left: do what was made of its end.

    Args:
        spec: the daemon.
        run: the one that is over.
        spawns: the starts since it last ran stably.
        verdict: see `judge_end`.
        now: the time.
        status: of its last process.
        first: the outcome is told to the master machine.
    """
    if verdict.pause is None:
        return finish(spec, run, verdict, status, first=first)
    after, actions = retry(spec, run, spawns, verdict.pause, now, recent=verdict.recent)
    return after, (*actions, *unsettle(spec, first))


def has_succeeded(spec: DaemonSpec, status: int | None) -> bool:
    """Return whether a wait status is one of success for this daemon."""
    return status is not None and not status & 0x7F and (status >> 8) & 0xFF in spec.success_codes


def conclude(spec: DaemonSpec, run: RunId, outcome: str, status: int | None) -> Result:
    """Nothing of it is left, and it does not start again by itself."""
    leave = (Leave(run),) if is_smart(spec) else ()
    over = Over(run, outcome, status)
    return over, (CancelTimer(), *leave, DaemonConcluded(spec.name, outcome == FAILED, status))


def come_up(spec: DaemonSpec, up: Up, *, first: bool, found: bool, now: Ns) -> tuple[Up, Actions]:
    """Return the state of a daemon whose program runs, ready or not.

    Args:
        spec: the daemon.
        up: as it is when it is ready.
        first: the outcome is told to the master machine.
        found: it was not this master that started it: what it says only once was said already.
        now: the time.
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
    """Have it looked at from now on whether a daemon that has become ready is well."""
    if spec.health is None:
        return ()
    every = spec.health_every or HEALTH_EVERY
    return (Check(run, Ns(now + (every if spec.health_grace is None else spec.health_grace))),)


def go_down(spec: DaemonSpec, run: RunId, *, abandoned: bool = False) -> Result:
    """Be down: there is no timer, nothing of it is watched, the master machine knows."""
    leave = (Leave(run),) if is_smart(spec) else ()
    return Down(run), (CancelTimer(), *leave, DaemonDown(spec.name, abandoned))


def unsettle(spec: DaemonSpec, first: bool) -> Actions:
    """Tell the master machine that the first attempt failed, if it was the first."""
    return (DaemonSettled(spec.name, False, True),) if first else ()


def sequel(event: Stop | Halt | Reload | Kill | Restart) -> str:
    """Return what follows the stop that this event asks for."""
    match event:
        case Reload():
            return RELOADED
        case Restart():
            return AGAIN
        case _:
            return DOWN


def patience(spec: DaemonSpec) -> Ns:
    """Return how long the daemon may take to end."""
    assert spec.stop_timeout is not None, "filled in from reload-mercy when configured"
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
    """Ask the daemon to end, by its stop signal or another; `then` says what follows."""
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
    """Ask the daemon to end for a reload; the master starts its next instance."""
    return end(spec, state, "reload", RELOADED, now, signal=spec.reload_signal)


def kill_now(
    state: Starting | Broken | Up, spawns: int, pid: int, then: str, now: Ns
) -> tuple[Stopping, Actions]:
    """End it without asking."""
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
    """Ask what is there of a daemon to end, gracefully; `then` says what follows.

    What it left behind may still hold its port, and must not run beside the next.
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
    """The daemon's own process ended without being asked.

    A smart one was looked for just now; unless it was `seen` that no other took its place, that
    is to be done again before the next start. With `first` it had not been ready yet, and the
    outcome is told to the master machine. With `unconfirmed` it had not reached `min_uptime`.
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
    # What `max_restarts` looks at is passed on; the count that makes pauses longer is its own.
    if pause == 0 and not needs_others(spec):
        after, actions = spawn(run + 1, spawns, now, recent=verdict.recent)
    else:
        after, actions = retry(spec, run, spawns, pause, now, recent=verdict.recent)
    actions = (*actions, *unsettle(spec, first))
    # The start comes before the words: whoever waits for the daemon waits for nothing else.
    return after, (*unname, *actions, note)


def finish(
    spec: DaemonSpec, run: RunId, verdict: Verdict, status: int | None, *, first: bool
) -> Result:
    """It is at its end, whatever end that is; say so if it was given up."""
    over, actions = conclude(spec, run, verdict.outcome, status)
    if verdict.outcome == FAILED:
        # One that runs at certain times is not given up.
        say = () if is_timed(spec) else (Say(DaemonGivenUp(spec.name, verdict.reason)),)
        return over, (
            *say,
            *unsettle(spec, first),
            *actions,
        )
    # Those that come after a one-shot wait for its end.
    settled = (DaemonSettled(spec.name, verdict.outcome == DONE, first),) if first else ()
    return over, (*settled, *actions)


def unname_after(spec: DaemonSpec, run: RunId) -> Actions:
    """Remove the pidfile of a run that is over, if it was lowsuper that wrote it."""
    return (Unname(run),) if spec.daemonize else ()


def known(status: int | None) -> int:
    """Return a wait status for one that nobody could tell: no success is made up."""
    return 1 << 8 if status is None else status
