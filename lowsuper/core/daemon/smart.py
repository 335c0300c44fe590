# ruff: noqa: PLR0911, RET503  # exhaustive match statements that end in assert_never
"""Event handling for smart daemons, which are tracked through a pidfile.

A smart daemon outlives the master: Stop and Reload leave it running. Before each start, the master
checks whether it is already running. After each start, the master waits for a valid pidfile. The
main pid may change, as in an in-place upgrade, so the daemon counts as exited only if the pidfile
identifies no successor.

A slow start is not a failure. While a launch has live processes, `freq` only triggers a warning;
only `start_timeout` stops them.
"""

from __future__ import annotations

from lowsuper.core.backoff import choose_pause, count_spawns
from lowsuper.core.daemon import running
from lowsuper.core.daemon.common import (
    begin,
    come_up,
    die,
    end,
    end_for_next,
    end_rest,
    follow,
    go_down,
    judge_end,
    spawn,
    unname_after,
    unsettle,
)
from lowsuper.core.daemon.states import (
    AGAIN,
    ASKING,
    CRASHED,
    DOUBTED,
    DOUBTING,
    DOWN,
    SURE,
    UNNAMED,
    UNREADY,
    UNWRITTEN,
    Awaiting,
    Backoff,
    Looking,
    Starting,
    Up,
)
from lowsuper.core.errors import assert_never
from lowsuper.core.events import (
    Absent,
    CancelTimer,
    DaemonEnded,
    Emptied,
    Exited,
    Found,
    Freed,
    Halt,
    HeldBy,
    Look,
    Name,
    NotNamed,
    PidfileTouched,
    Reaped,
    Reload,
    Restart,
    Say,
    SetTimer,
    Signal,
    Start,
    Stop,
    Timer,
    Unseen,
)
from lowsuper.core.notes import (
    DaemonAwaited,
    DaemonDoubted,
    DaemonFinding,
    DaemonFound,
    DaemonHeld,
    DaemonLeft,
    DaemonMoved,
    DaemonNotReady,
    DaemonPidfileOverdue,
    DaemonStarted,
)
from lowsuper.core.units import SECOND, SIGHUP, Ns

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon.common import Result
    from lowsuper.core.events import DaemonAction, DaemonEvent
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import RunId


DOUBT = 2 * SECOND
"""The delay before a running daemon's invalid pidfile is logged.

Many programs remove their pidfile shortly before they exit.
"""

WRITE_AGAIN = 10 * SECOND
"""The delay before a failed pidfile write is retried, for example on a full disk."""

SUCCESSION = SECOND
"""How long to wait for a new pid in the pidfile after the main process has failed.

After a failed in-place upgrade, the old process restores its pid.
"""


def step(spec: DaemonSpec, state: Looking | Awaiting | Up, event: DaemonEvent, now: Ns) -> Result:
    """Handle an event for a smart daemon; return the new state and the ordered actions."""
    if spec.legion is not None or not spec.survives:
        # These daemons must not be left running. A legion daemon could end up on two nodes, and a
        # daemon in the master's pid namespace would be killed without its stop signal.
        match event:
            case Stop():
                event = Halt()
            case Reload():
                event = Reload(changes=True)
    match state:
        case Looking() if state.expel:
            return _expelling(spec, state, event, now)
        case Looking():
            return _looking(spec, state, event, now)
        case Awaiting():
            return _awaiting(spec, state, event, now)
        case Up():
            return _up(spec, state, event, now)
        case _:
            assert_never(state)


def _looking(spec: DaemonSpec, state: Looking, event: DaemonEvent, now: Ns) -> Result:
    """Handle an event while checking whether the daemon is already running."""
    match event:
        case Found():
            return _found(spec, state, event, now)
        case Absent():
            return _absent(spec, state, event, now)
        case Unseen():
            # Starting the daemon now could create a second instance.
            spawns = state.spawns + 1
            pause = choose_pause(spec, spawns, 0)
            wait = Backoff(state.run, spawns, now + pause, state.recent)
            unseen = DaemonFinding(spec.name, event.finding, pause)
            return wait, (
                SetTimer(state.run, wait.until),
                Say(unseen),
                *unsettle(spec, state.first),
            )
        case HeldBy():
            # This event can repeat if yet another master acquires the lock first.
            note = DaemonHeld(spec.name, spec.pidfile or "", event.holder)
            held = state.replace(first=False, held=True)
            return held, (Say(note), *unsettle(spec, state.first))
        case Freed() if state.held:
            return state, (Look(state.run),)
        case Stop() | Halt() | Reload():
            down, actions = go_down(spec, state.run)
            return down, (*unsettle(spec, state.first), *actions)
        case _:
            return state, ()


def expel(run: RunId, why: str) -> Result:
    """Look for a running instance of the daemon in order to stop it."""
    return Looking(run + 1, 0, expel=why), (CancelTimer(), Look(run + 1))


def _expelling(spec: DaemonSpec, state: Looking, event: DaemonEvent, now: Ns) -> Result:
    """Handle an event while looking for a daemon that must not run on this node."""
    match event:
        case Found():
            up, actions = _found(spec, state, event, now)
            assert isinstance(up, Up)
            said = tuple(action for action in actions if isinstance(action, Say))
            after, more = end(spec, up, state.expel, DOWN, now)
            return after, (*said, *more)
        case Absent(left=True):
            note = DaemonFinding(spec.name, f"{event.finding}; {state.expel}")
            rest, more = end_rest(
                spec, state.run, 0, born=now, spawns=0, status=None, gone=True, then=DOWN, now=now
            )
            return rest, (Say(note), *more)
        case Unseen():
            down, actions = go_down(spec, state.run)
            return down, (Say(DaemonFinding(spec.name, event.finding)), *actions)
        case Absent() | HeldBy():
            return go_down(spec, state.run)  # a locked pidfile is left to the other master
        case Stop() | Halt() | Reload():
            return go_down(spec, state.run)
        case Start():
            return state.replace(expel="", first=True), ()
        case _:
            return state, ()


def _found(spec: DaemonSpec, state: Looking | Awaiting, event: Found, now: Ns) -> Result:
    """Adopt a running daemon that this master did not start."""
    born = min(event.born, now)
    note = DaemonFound(
        spec.name, event.pid, event.uid, event.gid, event.rung, now - born, event.why
    )
    up = Up(state.run, born, state.spawns, event.pid, recent=state.recent)
    up, actions = come_up(spec, up, first=state.first, found=True, now=now)
    return up, (Say(note), *actions)


def _absent(spec: DaemonSpec, state: Looking, event: Absent, now: Ns) -> Result:
    """Start the daemon, unless processes from an earlier start still exist."""
    if event.left and event.ended:
        # The leftover processes will never write a pidfile, and may hold the daemon's port.
        found = DaemonFinding(spec.name, f"{event.finding}; stopping leftover processes first")
        rest, actions = end_rest(
            spec,
            state.run,
            0,
            born=now,
            spawns=state.spawns,
            status=None,
            gone=True,
            then=AGAIN,
            now=now,
            recent=state.recent,
        )
        return rest, (Say(found), *actions, *unsettle(spec, state.first))
    if event.left:
        deadline = _next_check(spec, now, now + spec.freq)
        waiting = Awaiting(
            state.run,
            now,
            deadline,
            now,
            state.spawns,
            0,
            first=state.first,
            gone=True,
            told=True,
            finding=event.finding,
            recent=state.recent,
        )
        note = DaemonAwaited(spec.name, 0, None, event.finding, spec.freq)
        return waiting, (SetTimer(state.run, deadline), Say(note))
    say = (Say(DaemonFinding(spec.name, event.finding)),) if event.telling else ()
    starting, actions = spawn(state.run, state.spawns, now, first=state.first, recent=state.recent)
    return starting, (*say, *actions)


def launched(spec: DaemonSpec, state: Starting, pid: int, now: Ns) -> Result:
    """Wait for the pidfile, or write it, after the start command was executed."""
    waiting = _await(spec, state, pid, now)
    ask = Name(state.run) if spec.daemonize else Look(state.run)
    return waiting, (SetTimer(state.run, waiting.deadline), ask)


def launched_and_gone(spec: DaemonSpec, state: Starting, event: Exited, now: Ns) -> Result:
    """Handle an exit of the start command that arrives before ExecOk."""
    waiting = _await(spec, state, 0, now)
    after, actions = _awaiting(spec, waiting, event, now)
    return after, (SetTimer(state.run, waiting.deadline), *actions)


def _await(spec: DaemonSpec, state: Starting, pid: int, now: Ns) -> Awaiting:
    born = state.since
    deadline = max(now, _next_check(spec, born, now + spec.freq))
    return Awaiting(
        state.run, born, deadline, born, state.spawns, pid, first=state.first, recent=state.recent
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


def _awaiting(  # noqa: C901, PLR0912
    spec: DaemonSpec, state: Awaiting, event: DaemonEvent, now: Ns
) -> Result:
    """Handle an event while waiting for a valid pidfile."""
    if state.gone and state.empty and isinstance(event, Halt | Restart | Reload):
        return _end_nothing(spec, state, event, now)
    asked = running.ask(spec, state, event, now)
    if asked is not None:
        return asked
    match event:
        case Found():
            return _named(spec, state, event, now)
        case Absent() | Unseen():
            seen = isinstance(event, Absent)
            return _unnamed(spec, state.replace(finding=event.finding), now, seen=seen)
        case NotNamed():
            return _give_up(spec, state.replace(finding=event.finding), now)
        case Exited():
            # Race: a new main process, found while the exit event of its predecessor was still
            # queued, may have exited too.
            gone = state.replace(
                gone=True, status=event.status, oom=event.oom, empty=not event.left
            )
            is_early = not (state.lost or state.overdue)
            if event.status == 0 and is_early and not (event.left or spec.control):
                gone = gone.replace(elsewhere=True)
            return gone, (Look(state.run),)
        case Emptied() if state.gone:
            return state.replace(empty=True), (Look(state.run),)
        case Reaped() if state.lost and state.gone:
            return state.replace(status=event.status), (Look(state.run),)
        case PidfileTouched():
            return state, (Look(state.run),)
        case Timer() if now >= state.deadline:
            # inotify may miss the change, for example on a network file system.
            return state.replace(last=True), (Look(state.run),)
        case Stop():
            return _leave(spec, state, "stop", None)
        case Reload(changes=True):
            return end_for_next(spec, state, now)  # the next run would check a different pidfile
        case Reload():
            return _leave(spec, state, "reload", None)
        case _:
            return state, ()


def _end_nothing(
    spec: DaemonSpec, state: Awaiting, event: Halt | Restart | Reload, now: Ns
) -> Result:
    """Stop waiting for the pidfile of a daemon that has no processes left."""
    if isinstance(event, Restart):
        after, actions = begin(spec, state.run, 0, now)
        return after, (CancelTimer(), *unsettle(spec, state.first), *actions)
    down, actions = go_down(spec, state.run)
    return down, (*unsettle(spec, state.first), *actions)


def _named(spec: DaemonSpec, state: Awaiting, event: Found, now: Ns) -> Result:
    """Enter the Up state now that the pidfile identifies a verified process."""
    first, recent = state.first, state.recent
    if state.lost and event.pid == state.pid:
        # Race: the main process was found while the start command's exit event was still queued.
        up = Up(state.run, state.born, state.spawns, event.pid, recent=recent)
        up, actions = come_up(spec, up, first=first, found=False, now=now)
        return up, (CancelTimer(), *actions)
    if state.lost:
        up = Up(state.run, min(event.born, now), state.spawns, event.pid, recent=recent)
        up, actions = come_up(spec, up, first=first, found=False, now=now)
        moved = DaemonMoved(spec.name, state.pid, event.pid, event.why)
        return up, (CancelTimer(), Say(moved), *actions)
    if state.told and not state.pid:  # started by an earlier master
        after, actions = _found(spec, state, event, now)
        return after, (CancelTimer(), *actions)
    up = Up(state.run, state.born, state.spawns, event.pid, recent=recent)
    up, actions = come_up(spec, up, first=first, found=False, now=now)
    started = DaemonStarted(
        spec.name, event.pid, event.uid, event.gid, event.rung, max(0, now - state.since)
    )
    return up, (CancelTimer(), Say(started), *actions)


def _unnamed(spec: DaemonSpec, state: Awaiting, now: Ns, *, seen: bool) -> Result:
    """Keep waiting, or fail the run, after a pidfile check found no valid process."""
    has_failed = state.lost and bool(state.status) and seen
    is_named_by_us = spec.daemonize and seen  # lowsuper writes the pidfile: no successor
    if state.lost and (state.empty or is_named_by_us or (has_failed and state.last)):
        return _lost_for_good(spec, state, now, seen=seen)
    if not state.lost and not state.empty:
        return _still_starting(spec, state, now, seen=seen)
    if state.last or (state.empty and not state.elsewhere):
        return _give_up(spec, state, now)
    deadline = min(state.deadline, now + SUCCESSION) if has_failed else state.deadline
    if state.told and deadline == state.deadline:
        return state, ()
    patience = max(0, deadline - now)
    note = DaemonAwaited(
        spec.name, state.pid, state.status, state.finding, patience, left=not state.elsewhere
    )
    say = () if state.told else (Say(note),)
    waiting = state.replace(told=True, deadline=deadline)
    return waiting, (SetTimer(state.run, deadline), *say)


def _still_starting(spec: DaemonSpec, state: Awaiting, now: Ns, *, seen: bool) -> Result:
    """Keep waiting for the pidfile of a launch that has live processes."""
    if not state.last and (seen or not state.overdue):
        return state, ()
    deadline = _start_deadline(spec, state.since)
    if deadline is not None and now >= deadline and seen:
        return _give_up(spec, state, now)
    waited = now - state.since
    # inotify normally reports the file, so the fallback checks back off. A failed lookup may have
    # used up that report, and is no evidence against the daemon: retry it after `freq`.
    at = _next_check(spec, state.since, now + max(spec.freq, waited)) if seen else now + spec.freq
    note = DaemonPidfileOverdue(spec.name, state.finding, waited)
    warn = () if state.overdue else (Say(note),)
    # An unlimited wait must not hold up the master's own start.
    settles = state.first and deadline is None
    after = state.replace(deadline=at, last=False, overdue=True, first=state.first and not settles)
    return after, (SetTimer(state.run, at), *warn, *unsettle(spec, settles))


def _lost_for_good(spec: DaemonSpec, state: Awaiting, now: Ns, *, seen: bool) -> Result:
    after, actions = die(
        spec,
        state.run,
        state.pid,
        born=state.born,
        spawns=state.spawns,
        status=state.status,
        left=not state.empty,
        now=now,
        seen=seen,
        first=state.first,
        recent=state.recent,
        oom=state.oom,
    )
    # No CancelTimer is needed: every following state sets or cancels the timer itself.
    return after, actions


def _give_up(spec: DaemonSpec, state: Awaiting, now: Ns) -> Result:
    """Fail a run that timed out or exited without a valid pidfile.

    The restart delay is that of an immediate crash, unless the daemon had a main process. In that
    case the delay depends on the uptime of that process.
    """
    born = state.born if state.lost else now
    spawns = max(count_spawns(state.spawns, now - born), 1)
    waited = max(0, now - state.since)
    launcher = state.status if state.gone else None
    if not state.empty:
        note = DaemonNotReady(spec.name, state.finding, launcher, waited, True, None)
        after, actions = end_rest(
            spec,
            state.run,
            state.pid,
            born=born,
            spawns=spawns,
            status=state.status,
            gone=state.gone,
            then=CRASHED if state.lost else UNREADY,
            now=now,
            recent=state.recent,
        )
        return after, (Say(note), *actions, *unsettle(spec, state.first))
    if spec.control and launcher is not None:
        # The control daemon has exited completely, so the master exits with its status.
        note = DaemonNotReady(spec.name, state.finding, launcher, waited, False, None)
        down, actions = go_down(spec, state.run)
        rest = (
            *unname_after(spec, state.run),
            *unsettle(spec, state.first),
            DaemonEnded(spec.name, launcher),
        )
        return down, (Say(note), *rest, *actions)
    verdict = judge_end(spec, None, spawns=spawns, recent=state.recent, age=Ns(0), now=now)
    note = DaemonNotReady(spec.name, state.finding, launcher, waited, False, verdict.pause)
    after, actions = follow(
        spec, state.run, spawns, verdict, now, status=launcher, first=state.first
    )
    return after, (Say(note), *unname_after(spec, state.run), *actions)


def _up(  # noqa: C901
    spec: DaemonSpec, state: Up, event: DaemonEvent, now: Ns
) -> Result:
    """Handle an event for a running smart daemon."""
    common = running.step(spec, state, event, now)
    if common is not None:
        return common
    match event:
        case Exited():
            return _lost(spec, state, event, now)
        case Found() if event.pid != state.pid:
            moved = DaemonMoved(spec.name, state.pid, event.pid, event.why)
            after, actions = _trust(state)
            since = min(event.born, now)
            return after.replace(pid=event.pid, since=since), (*actions, Say(moved))
        case Found():
            return _trust(state)
        case PidfileTouched():
            return state, (Look(state.run),)
        case Absent():
            return _doubt(spec, state, event.finding, now)
        case Timer() if state.doubted in (DOUBTING, UNWRITTEN):
            return _look_again(state)
        case NotNamed() | Unseen():
            return _stay_unnamed(spec, state, event, now)
        case Stop():
            signal = spec.stop_signal if spec.notify_pid else None
            return _leave(spec, state, "stop", signal)
        case Reload(changes=True):
            return end_for_next(spec, state, now)  # the next run would check a different pidfile
        case Reload():
            told = SIGHUP if spec.reload_signal is None else spec.reload_signal
            return _leave(spec, state, "reload", told if spec.notify_pid else None)
        case _:
            return state, ()


def _lost(spec: DaemonSpec, state: Up, event: Exited, now: Ns) -> Result:
    """Check the pidfile for a successor after the main process has exited."""
    waiting = Awaiting(
        state.run,
        now,
        now + spec.freq,
        state.since,
        state.spawns,
        state.pid,
        lost=True,
        gone=True,
        status=event.status,
        oom=event.oom,
        empty=not event.left,
        first=state.first,
        recent=state.recent,
    )
    _, actions = _trust(state)
    return waiting, (*actions, Look(state.run))


def _doubt(spec: DaemonSpec, state: Up, finding: str, now: Ns) -> Result:
    """Handle a pidfile that no longer matches the running daemon; log this once per run."""
    note = DaemonDoubted(spec.name, state.pid, finding, renamed=spec.daemonize)
    if not state.ready:
        return state, ()  # the timer is in use for `start_timeout`
    if spec.daemonize:
        # lowsuper owns this pidfile, so it restores the file immediately.
        say = (Say(note),) if state.doubted == SURE else ()
        return state.replace(doubted=max(state.doubted, DOUBTED)), (*say, Name(state.run))
    if state.doubted == SURE:
        return state.replace(doubted=DOUBTING), (SetTimer(state.run, now + DOUBT),)
    if state.doubted == ASKING:
        return state.replace(doubted=DOUBTED), (Say(note),)
    return state, ()


def _look_again(state: Up) -> Result:
    """Repeat the pidfile check or the failed write after its delay has expired."""
    if state.doubted == UNWRITTEN:
        return state, (Name(state.run),)
    return state.replace(doubted=ASKING), (Look(state.run),)


def _stay_unnamed(spec: DaemonSpec, state: Up, event: NotNamed | Unseen, now: Ns) -> Result:
    """Handle a failure to read or write a running daemon's pidfile; log it once per run."""
    if isinstance(event, Unseen) and state.doubted >= UNNAMED:
        return state, ()
    note = DaemonDoubted(spec.name, state.pid, event.finding, False)
    say = () if state.doubted >= UNNAMED else (Say(note),)
    if isinstance(event, NotNamed):
        return state.replace(doubted=UNWRITTEN), (SetTimer(state.run, now + WRITE_AGAIN), *say)
    after, actions = _trust(state)
    return after.replace(doubted=UNNAMED), (*actions, *say)


def _trust(state: Up) -> tuple[Up, tuple[DaemonAction, ...]]:
    """Cancel a pending mismatch warning or pidfile rewrite."""
    if state.doubted == UNWRITTEN:
        return state.replace(doubted=DOUBTED), (CancelTimer(),)
    if state.doubted not in (DOUBTING, ASKING):
        return state, ()
    cancel = (CancelTimer(),) if state.doubted == DOUBTING else ()
    return state.replace(doubted=SURE), cancel


def _leave(spec: DaemonSpec, state: Up | Awaiting, why: str, signal: int | None) -> Result:
    """Stop supervising the daemon, and send it `signal`, if given, without waiting."""
    tell = () if signal is None else (Signal(state.run, signal, group=spec.stop_group),)
    pid = 0 if isinstance(state, Awaiting) and state.gone else state.pid
    note = DaemonLeft(spec.name, pid, why, signal)
    down, actions = go_down(spec, state.run)
    return down, (*tell, Say(note), *unsettle(spec, state.first), *actions)
