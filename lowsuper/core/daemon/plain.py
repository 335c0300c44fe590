# ruff: noqa: PLR0911, RET503  # exhaustive match statements that end in assert_never
"""The entry point of the daemon state machine, and event handling for plain daemons.

`smart` handles the states specific to smart daemons. Three invariants hold:

- Handlers do not read the clock, perform I/O or parse configuration text.
- An event that belongs to a different run changes nothing.
- A daemon has at most one timer, and none when it is down.
"""

from __future__ import annotations

from lowsuper.core.daemon import running
from lowsuper.core.daemon.common import (
    ONESHOT,
    begin,
    come_up,
    die,
    end,
    end_for_next,
    follow,
    go_down,
    is_smart,
    judge_end,
    kill_now,
    known,
    launch,
    sequel,
    unname_after,
    unsettle,
)
from lowsuper.core.daemon.states import (
    AGAIN,
    DOWN,
    RELOADED,
    STUCK,
    UNREADY,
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
from lowsuper.core.daemon.table import HEEDED
from lowsuper.core.errors import assert_never
from lowsuper.core.events import (
    CancelTimer,
    Cleared,
    DaemonEnded,
    Emptied,
    ExecOk,
    Exited,
    Expel,
    Halt,
    Kill,
    KillDomain,
    Reload,
    Reset,
    Restart,
    Say,
    SetTimer,
    Signal,
    SpawnFailed,
    Start,
    Stop,
    Timer,
)
from lowsuper.core.notes import (
    DaemonGone,
    DaemonInBackground,
    DaemonKilled,
    DaemonNotStarted,
    DaemonSlow,
    DaemonStarted,
    DaemonStuck,
)
from lowsuper.core.units import SECOND

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon.common import Result
    from lowsuper.core.daemon.states import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns

TO_BACKGROUND = 5 * SECOND
"""The time window for detecting a plain daemon that forks into the background.

Its main process must exit with 0 within this time and leave other processes running.
"""


def step(spec: DaemonSpec, state: State, event: DaemonEvent, now: Ns) -> Result:
    """Handle an event for a daemon; return the new state and the ordered actions.

    Args:
        spec: The specification the daemon was last started with; `stop_timeout` must be set.
        now: CLOCK_MONOTONIC in nanoseconds; must not decrease between calls.
    """
    if type(state) not in HEEDED[type(event)] or getattr(event, "run", state.run) != state.run:
        return state, ()
    if isinstance(state, Looking | Awaiting) or (isinstance(state, Up) and is_smart(spec)):
        from lowsuper.core.daemon import smart

        return smart.step(spec, state, event, now)
    match state:
        case Down():
            return _down(spec, state, event, now)
        case Starting():
            return _starting(spec, state, event, now)
        case Broken():
            return _broken(spec, state, event, now)
        case Up():
            return _up(spec, state, event, now)
        case Stopping():
            return _stopping(spec, state, event, now)
        case Backoff():
            return _backoff(spec, state, event, now)
        case Over():
            return _over(spec, state, event, now)
        case _:
            assert_never(state)


def _down(spec: DaemonSpec, state: Down, event: DaemonEvent, now: Ns) -> Result:
    match event:
        case Start():
            return begin(spec, state.run, 0, now, first=True)
        case Expel(why=why) if is_smart(spec):
            from lowsuper.core.daemon import smart

            return smart.expel(state.run, why)
        case _:
            return state, ()


def _starting(spec: DaemonSpec, state: Starting, event: DaemonEvent, now: Ns) -> Result:
    match event:
        case ExecOk():
            if is_smart(spec):
                from lowsuper.core.daemon import smart

                return smart.launched(spec, state, event.pid, now)
            up = Up(state.run, state.since, state.spawns, event.pid, recent=state.recent)
            up, actions = come_up(spec, up, first=state.first, found=False, now=now)
            note = DaemonStarted(spec.name, event.pid, event.uid, event.gid, event.rung)
            return up, (CancelTimer(), Say(note), *actions)
        case SpawnFailed():
            settled = unsettle(spec, state.first)
            if event.cloned:
                broken = Broken(state.run, state.since, state.spawns, event, recent=state.recent)
                return broken, (CancelTimer(), *settled)
            after, actions = _start_again(spec, state, event, now)
            return after, (*settled, *actions)
        case Exited():
            # Race: the exit can arrive before the spawn helper's error report. The late report is
            # then only logged; the restart delay is the same.
            return _ended_early(spec, state, event, now)
        case Stop() | Halt() | Reload() | Kill() | Restart():
            # The program is not running yet, so a graceful stop is pointless.
            stopping, actions = kill_now(state, state.spawns, 0, sequel(event), now)
            return stopping, (*actions, *unsettle(spec, state.first))
        case Timer():
            # A hung spawn must not block the master's startup or the next reload.
            settled = unsettle(spec, state.first)
            slow = DaemonSlow(spec.name, now - state.since)
            return state.replace(first=False), (Say(slow), *settled)
        case Reset():
            return state.replace(spawns=1, recent=()), ()
        case _:
            return state, ()


def _ended_early(spec: DaemonSpec, state: Starting, event: Exited, now: Ns) -> Result:
    """Handle an exit that arrives before ExecOk."""
    if is_smart(spec):
        from lowsuper.core.daemon import smart

        return smart.launched_and_gone(spec, state, event, now)
    up = Up(state.run, state.since, state.spawns, 0, recent=state.recent)
    up, settled = come_up(spec, up, first=state.first, found=False, now=now)
    after, actions = _ended(spec, up, event, now)
    if isinstance(after, Up):  # the program forked into the background
        return after, (CancelTimer(), *actions, *settled)
    # `handle_exit` reports the failed start only for a daemon that was not ready yet.
    return after, (*(unsettle(spec, state.first) if up.ready else ()), *actions)


def _start_again(
    spec: DaemonSpec, state: Starting | Broken, failure: SpawnFailed, now: Ns
) -> Result:
    """Log a spawn failure and apply the restart policy."""
    verdict = judge_end(
        spec, None, spawns=state.spawns, recent=state.recent, age=now - state.since, now=now
    )
    note = DaemonNotStarted(
        spec.name, failure.step, failure.errno, failure.subject, verdict.pause, failure.advice
    )
    after, actions = follow(spec, state.run, state.spawns, verdict, now)
    return after, (Say(note), *actions)


def _broken(spec: DaemonSpec, state: Broken, event: DaemonEvent, now: Ns) -> Result:
    match event:
        case Exited():
            if event.left:
                return state.replace(main_gone=True), (KillDomain(state.run),)
            return _start_again(spec, state, state.failure, now)
        case Emptied() if state.main_gone:
            return _start_again(spec, state, state.failure, now)
        case Stop() | Halt() | Reload() | Kill() | Restart():
            # The helper is about to exit anyway, but a stop must not depend on that.
            why = state.failure
            note = DaemonNotStarted(spec.name, why.step, why.errno, why.subject, None)
            stopping, actions = kill_now(state, state.spawns, 0, sequel(event), now)
            return stopping.replace(main_gone=state.main_gone), (*actions, Say(note))
        case Reset():
            return state.replace(spawns=1, recent=()), ()
        case _:
            return state, ()


def _up(spec: DaemonSpec, state: Up, event: DaemonEvent, now: Ns) -> Result:
    common = running.step(spec, state, event, now)
    if common is not None:
        return common
    match event:
        case Exited() if not state.background:
            return _ended(spec, state, event, now)
        case Emptied() if state.background:
            return _died(spec, state, Exited(state.run, None, False), now)
        case Stop():
            return end(spec, state, "stop", DOWN, now)
        case Reload():
            return end_for_next(spec, state, now)
        case Kill():
            stopping, actions = kill_now(state, state.spawns, state.pid, DOWN, now)
            stopping = stopping.replace(main_gone=state.background)
            killed = Say(DaemonKilled(spec.name, state.pid, 0))
            return stopping, (*actions, killed, *unsettle(spec, state.first))
        case _:
            return state, ()


def _ended(spec: DaemonSpec, state: Up, event: Exited, now: Ns) -> Result:
    """Handle an unrequested exit of the main process, which may have daemonized."""
    age = now - state.since
    has_left = event.left and event.status == 0 and age < TO_BACKGROUND
    if has_left and not spec.control and spec.kind != ONESHOT:
        # Stopping the remaining processes and restarting the daemon would loop forever.
        note = DaemonInBackground(spec.name, state.pid, age)
        return state.replace(background=True), (Say(note),)
    return _died(spec, state, event, now)


def _died(spec: DaemonSpec, state: Up, end: Exited, now: Ns) -> Result:
    return die(
        spec,
        state.run,
        state.pid,
        born=state.since,
        spawns=state.spawns,
        status=end.status,
        left=end.left,
        now=now,
        first=state.first,
        recent=state.recent,
        oom=end.oom,
        unconfirmed=bool(state.confirm_at),
    )


def _stopping(  # noqa: C901, PLR0912
    spec: DaemonSpec, state: Stopping, event: DaemonEvent, now: Ns
) -> Result:
    match event:
        case Exited():
            gone = state.replace(main_gone=True, status=event.status)
            if not event.left:
                return _gone(spec, gone, now)
            # Signal the remaining processes too, since they may not notice the main process's exit.
            ask = () if state.killed else (Signal(state.run, spec.stop_signal),)
            return gone, ask
        case Emptied() if state.main_gone:
            return _gone(spec, state, now)
        case Timer() if now >= state.deadline:
            return _overdue(spec, state, now)
        case Stop() | Halt():
            return _for_good(state, now)
        case Reload():
            return state.replace(then=RELOADED), ()
        case Kill() if state.killed:
            return _for_good(state, now)
        case Kill():
            return _kill(spec, state.replace(then=DOWN), now)
        case Start():
            # Start the daemon again once its last process has exited.
            return state.replace(then=AGAIN if state.then == DOWN else state.then), ()
        case Restart():
            return state.replace(then=RELOADED if state.then == RELOADED else AGAIN), ()
        case Reset():
            return state.replace(spawns=0, recent=()), ()
        case ExecOk():
            return state.replace(pid=event.pid), ()
        case SpawnFailed() if not event.cloned:
            # Race: the stop request arrived before the report that no process was created.
            return _gone(spec, state, now)
        case _:
            return state, ()


def _for_good(state: Stopping, now: Ns) -> Result:
    """Cancel any restart after this stop, and limit the wait for unkillable processes."""
    down = state.replace(then=DOWN)
    if not state.said_stuck or state.then == DOWN:
        return down, ()  # the timer is already set
    deadline = now + STUCK
    return down.replace(deadline=deadline), (SetTimer(state.run, deadline),)


def _overdue(spec: DaemonSpec, state: Stopping, now: Ns) -> Result:
    """Send SIGKILL or, if that was already sent, report or abandon the stuck processes."""
    if not state.killed:
        return _kill(spec, state, now)
    waited = now - state.since
    if state.then == DOWN and state.said_stuck:
        note = DaemonStuck(spec.name, state.pid, waited, abandoned=True)
        down, actions = go_down(spec, state.run, abandoned=True)
        return down, (Say(note), *actions)
    note = DaemonStuck(spec.name, state.pid, waited, abandoned=False)
    if state.then != DOWN:
        return state.replace(said_stuck=True), (Say(note),)
    deadline = now + STUCK
    return state.replace(said_stuck=True, deadline=deadline), (
        Say(note),
        SetTimer(state.run, deadline),
    )


def _kill(spec: DaemonSpec, state: Stopping, now: Ns) -> Result:
    deadline = now + STUCK
    return state.replace(killed=True, deadline=deadline), (
        KillDomain(state.run),
        SetTimer(state.run, deadline),
        Say(DaemonKilled(spec.name, state.pid, now - state.since)),
    )


def _gone(spec: DaemonSpec, state: Stopping, now: Ns) -> Result:
    """Take the step in `state.then` now that the daemon's last process has exited."""
    gone = DaemonGone(spec.name, state.pid, state.status, now - state.since)
    unname = unname_after(spec, state.run)
    match state.then:
        case "again":
            after, actions = begin(spec, state.run, 0, now)
            return after, (Say(gone.replace(retry=0)), *unname, *actions)
        case "crashed" if spec.control:
            down, actions = go_down(spec, state.run)
            ended = DaemonEnded(spec.name, known(state.status))
            return down, (Say(gone), *unname, ended, *actions)
        case "crashed" | "unready":
            verdict = judge_end(
                spec,
                None if state.then == UNREADY else state.status,
                spawns=state.spawns,
                recent=state.recent,
                age=state.since - state.born,
                now=now,
            )
            status = state.status
            after, actions = follow(spec, state.run, state.spawns, verdict, now, status=status)
            return after, (Say(gone.replace(retry=verdict.pause)), *unname, *actions)
        case _:
            down, actions = go_down(spec, state.run)
            return down, (Say(gone), *unname, *actions)


def _backoff(spec: DaemonSpec, state: Backoff, event: DaemonEvent, now: Ns) -> Result:
    match event:
        case SpawnFailed():
            note = DaemonNotStarted(
                spec.name, event.step, event.errno, event.subject, state.until - now
            )
            return state, (Say(note),)
        case Cleared() if state.waits:
            return launch(spec, state.run, state.spawns, now, recent=state.recent)
        case Timer() if now >= state.until and not state.waits:
            return begin(spec, state.run, state.spawns, now, recent=state.recent)
        case Start() | Restart():
            return begin(spec, state.run, 0, now)
        case Stop() | Halt() | Reload() | Kill():
            return go_down(spec, state.run)
        case Reset():
            return state.replace(spawns=0, recent=()), ()
        case _:
            return state, ()


def _over(spec: DaemonSpec, state: Over, event: DaemonEvent, now: Ns) -> Result:
    match event:
        case Start():
            return begin(spec, state.run, 0, now, first=True)
        case Expel(why=why) if is_smart(spec):
            from lowsuper.core.daemon import smart

            return smart.expel(state.run, why)
        case Stop() | Halt() | Reload() | Kill() | Reset():
            return Down(state.run), ()  # no DaemonDown: the master already counts it as inactive
        case _:
            return state, ()
