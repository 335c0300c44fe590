"""Pure functions that describe daemons and legions in control socket responses."""

from __future__ import annotations

from lowsuper.control.protocol import EXITED, READY, RUNNING, STOPPED
from lowsuper.core import messages
from lowsuper.core.daemon import (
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
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND, format_duration, signal_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.core.daemon import State
    from lowsuper.core.history import Chronicle, Exit
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.notes import Note
    from lowsuper.core.units import Ns, RunId
    from lowsuper.legion.messages import View


def seconds(time: Ns) -> float:
    """Convert nanoseconds to seconds, rounded to the microsecond."""
    return round(time / SECOND, 6)


# Daemons.


class Place(Record):
    """Status details of a daemon that are not in its specification, state or history."""

    waiting: bool = False  # waiting for its dependencies
    leaf: str | None = None  # path of the daemon's cgroup
    status_text: str | None = None
    missing: tuple[str, ...] = ()  # dependencies that are not ready
    next_run: Ns | None = None  # next scheduled run, CLOCK_REALTIME
    listens: bool = False  # socket activation is enabled

    @property
    def call(self) -> str:
        """The idle state, "scheduled" or "listening"; empty if the daemon has no trigger."""
        if self.next_run is not None:
            return "scheduled"
        return "listening" if self.listens else ""


def state_word(  # noqa: PLR0911
    spec: DaemonSpec, state: State, *, waiting: bool = False, call: str = ""
) -> str:
    """Return the state name that `status` shows for a daemon.

    Args:
        waiting: The daemon is waiting for its dependencies.
        idle_state: See `DaemonRuntimeInfo.idle_state`.
    """
    match state:
        case Down() if call and not waiting:
            return call
        case Over(outcome="exited") if call:
            return call
        case Up(ready=True):
            return READY if spec.ready is not None else RUNNING
        case Up():
            return RUNNING
        case Starting() | Awaiting() | Broken():
            return "starting"
        case Stopping():
            return "stopping"
        case Backoff(waits=waits):
            return "waiting" if waits else "backoff"
        case Looking(held=held):
            return "held" if held else "looking"
        case Over(outcome=outcome):
            return outcome if outcome in ("done", "failed") else STOPPED
        case _:
            return "waiting" if waiting else STOPPED


def run_of(state: State) -> RunId:
    """Return the ID of the daemon's most recent run, or 0 if it never started."""
    # During the pidfile check, the state already holds the ID of the next run.
    return max(0, state.run - 1) if isinstance(state, Looking) else state.run


def pid_of(state: State) -> int:
    """Return the daemon's pid, or 0 if it is not running or the pid is not yet known."""
    return state.pid if isinstance(state, Up | Awaiting | Stopping) else 0


def describe(state: State, *, waiting: bool = False) -> str:  # noqa: C901, PLR0911, PLR0912
    """Return a short description of a state that does not depend on the current time."""
    match state:
        case Down():
            return "waiting for dependencies" if waiting else "down"
        case Looking(held=held):
            return "another master manages its pidfile" if held else "checking its pidfile"
        case Awaiting(overdue=True, finding=finding):
            return f"not ready, waiting for its pidfile: {finding}"
        case Awaiting(finding=finding):
            return f"waiting for its pidfile: {finding}" if finding else "waiting for its pidfile"
        case Starting():
            return "starting"
        case Broken(failure=failure):
            what = f"{failure.step} {failure.subject}".rstrip()
            return f"start failed: {what}" if what else "start failed"
        case Up(ready=False, finding=finding):
            return f"up, not ready: {finding}" if finding else "up, not ready"
        case Up() if state.confirm_at:
            return "up, waiting for min_uptime"
        case Up(background=True):
            return "up, in the background"
        case Up():
            return "up"
        case Stopping(killed=True):
            return "stopping, after SIGKILL"
        case Stopping():
            return "stopping"
        case Backoff(waits=waits):
            return "waiting for dependencies" if waits else "waiting to restart"
        case Over(outcome=outcome, status=status):
            how = "never ran" if status is None else messages.format_status(status)
            return f"{outcome}, {how}"
    raise AssertionError(f"unhandled state: {state!r}")


def describe_exit(last: Exit | None) -> dict[str, object] | None:
    """Return the JSON object for a daemon's last exit, or None if it never exited."""
    if last is None:
        return None
    status = last.status
    signal = None if status is None else status & 0x7F
    return {
        "status": messages.format_status(status),
        "code": None if status is None or signal else (status >> 8) & 0xFF,
        "signal": (signal_name(signal) or str(signal)) if signal else None,
        "core": bool(signal and status is not None and status & 0x80),
        "oom": bool(last.oom),
        "oom_text": last.oom or None,
        "pid": last.pid or None,
        "after": None if last.age is None else seconds(last.age),
        "monotonic": seconds(last.at),
    }


def describe_daemon(
    spec: DaemonSpec, state: State, chronicle: Chronicle | None, place: Place
) -> dict[str, object]:
    """Return a daemon's status as a JSON object. No field depends on the current time."""
    pid = pid_of(state)
    last = None if chronicle is None else chronicle.exit
    lives = pid != 0 and chronicle is not None
    confirm_at = state.confirm_at if isinstance(state, Up) else 0
    since = getattr(state, "since", None)
    if since is None and last is not None:
        since = last.at
    words = describe(state, waiting=place.waiting)
    first = place.missing or (*spec.requires, *spec.wants, *spec.after)
    waits = isinstance(state, Down) or (isinstance(state, Backoff) and state.waits)
    if waits and place.waiting and first:
        words = f"waiting for {', '.join(first)}"
    if place.call and isinstance(state, Down) and not place.waiting:
        words = "waiting for a connection" if place.listens else "waiting for its scheduled time"
    if isinstance(state, Down) and spec.legion is not None:
        words += f"; runs only on the lord of legion {spec.legion}"
    return {
        "name": spec.name,
        "state": state_word(spec, state, waiting=place.waiting, call=place.call),
        "ready": (isinstance(state, Up) and state.ready)
        or (isinstance(state, Over) and state.outcome == "done"),
        "pid": pid or None,
        "uid": chronicle.uid if lives and chronicle is not None and chronicle.uid >= 0 else None,
        "gid": chronicle.gid if lives and chronicle is not None and chronicle.gid >= 0 else None,
        "kill_domain": (chronicle.rung or None) if chronicle is not None else None,
        "run": run_of(state),
        "since": None if since is None else seconds(since),
        "restarts": 0 if chronicle is None else chronicle.restarts,
        "exit": describe_exit(last),
        "next_try": seconds(state.until) if isinstance(state, Backoff) and not waits else None,
        "next_run": None if place.next_run is None else seconds(place.next_run),
        "min_uptime_until": seconds(confirm_at) if confirm_at else None,
        "smart": spec.pidfile is not None,
        "pidfile": spec.pidfile,
        "type": spec.kind,
        "requires": list(spec.requires),
        "command": spec.command.text,
        "words": words,
        "leaf": place.leaf,
        "status_text": place.status_text,
    }


def describe_start(spec: DaemonSpec, chronicle: Chronicle | None) -> dict[str, object]:
    """Return the timing and result of a daemon's first start as a JSON object."""
    began, came = (0, 0) if chronicle is None else (chronicle.began, chronicle.came)
    is_told = spec.ready is not None or spec.kind == "oneshot"
    failure = None if chronicle is None or came else failure_text(chronicle.failure)
    return {
        "name": spec.name,
        "first": list(dict.fromkeys((*spec.requires, *spec.wants, *spec.after))),
        "began": seconds(began) if began else None,
        "ready": seconds(came or began) if came or (began and not is_told) else None,
        "failure": failure,
    }


def decide(  # noqa: C901, PLR0911  # one case per state
    spec: DaemonSpec,
    state: State,
    now: Ns,
    *,
    waiting: bool,
    held: bool,
    missing: Sequence[tuple[str, str]] = (),
    barred: str = "",
    next_run: str = "",
) -> str:
    """Explain whether and when a daemon will start again, for `lowsuper why`.

    Args:
        now: The current time, CLOCK_MONOTONIC.
        waiting: The daemon is waiting for its dependencies.
        held: An operator stopped the daemon.
        missing: The name and state description of each dependency that is not ready.
        standby_reason: The result of `explain_standby`, or "".
        next_run: The formatted time of the next scheduled run, or "".
    """
    if missing and not (held or barred) and isinstance(state, Down | Backoff):
        names = " and ".join(name for name, _ in missing)
        why = "; ".join(f"{name}: {words}" for name, words in missing)
        return f"starts when {names} {'are' if len(missing) > 1 else 'is'} ready ({why})"
    if next_run and not (held or barred) and isinstance(state, Down | Over):
        return f"next run at {next_run}; use lowsuper start to run it now"
    match state:
        case Backoff(until=until, spawns=spawns):
            pause = format_duration(max(0, until - now))
            return f"restarts in {pause}, after {spawns} short-lived run(s)"
        case Over(outcome="done"):
            return "completed successfully; will not restart automatically"
        case Over(outcome="failed"):
            return "failed; use lowsuper reset-failed or lowsuper start to clear this state"
        case Over():
            return f"will not restart automatically (restart = {spec.restart})"
        case Down() if held:
            return "stopped by an operator; use lowsuper start to start it again"
        case Down() if barred:
            return barred
        case Down() if waiting:
            first = ", ".join((*spec.requires, *spec.wants, *spec.after))
            return f"starts when its dependencies are ready: {first}" if first else "starts soon"
        case Down():
            return "no start has been requested"
        case Stopping(deadline=deadline, killed=killed):
            left = format_duration(max(0, deadline - now))
            return (
                "stopping; SIGKILL was sent" if killed else f"stopping; SIGKILL follows in {left}"
            )
        case _:
            again = "the master shuts down" if spec.control else f"restart = {spec.restart}"
            return f"running or starting; on exit: {again}"


def explain_barred(legion: str, view: View | None) -> str:
    """Explain that a daemon cannot start until this node is the lord of its legion.

    `view` is the legion agent's latest report, or None before the first report.
    """
    text = f"starts when this node becomes the lord of legion {legion}"
    if view is None:
        return text
    lord = next((node.name for node in view.nodes if node.uuid == view.lord), "")
    if lord:
        return f"{text} (current lord: {lord})"
    return f"{text}: {view.note}" if view.note else text


def describe_legion(view: View, now: Ns) -> dict[str, object]:
    """Return a legion's election state as a JSON object. `now` is CLOCK_BOOTTIME."""
    names = {node.uuid: node.name for node in view.nodes}
    return {
        "name": view.legion,
        "state": view.state,
        "lord": names.get(view.lord) if view.lord else None,
        "lord_uuid": view.lord or None,
        "votes": view.votes,
        "quorum": view.quorum,
        "lease": seconds(max(0, view.until - now)) if view.until else None,
        "note": view.note or None,
        "left_out": view.left_out,
        "nodes": [
            {
                "name": node.name,
                "valor": node.valor,
                "uuid": node.uuid,
                "self": index == 0,
                "lord": node.lord,
                "seen": seconds(max(0, now - node.seen)) if node.seen else None,
                "vote": names.get(node.vote, node.vote or None),
                "scroll": node.scroll or None,
                "kind": node.peer,
            }
            for index, node in enumerate(view.nodes)
        ],
    }


def failure_text(note: Note | None) -> str | None:
    """Format the log event of a failed start, or return None if there is none."""
    return None if note is None else messages.format_note(note)


# Conditions for the `wait` request.


def has_come(goal: str, state: State, past: RunId | None, begun: RunId) -> bool:
    """Return whether a daemon has reached the state that a client is waiting for.

    Args:
        goal: One of `GOALS`.
        past: Ignore runs up to and including this ID. None ignores no runs.
        initial_run: The daemon's run ID when the wait began.
    """
    if goal == STOPPED:
        return isinstance(state, Down | Over)
    run = run_of(state)
    if run < begun or (past is not None and past > begun):
        past, begun = None, 0  # the daemon was removed and added again, which resets its run IDs
    if goal == EXITED:
        is_over = isinstance(state, Down | Over | Backoff) or (
            isinstance(state, Stopping) and state.main_gone
        )
        ended = run if is_over else run - 1
        return ended >= (begun if past is None else past + 1)
    if past is not None and run <= past:
        return False
    if goal == READY and isinstance(state, Over):
        return state.outcome == "done"
    return isinstance(state, Up) and (goal == RUNNING or state.ready)


def cannot_come(goal: str, state: State) -> bool:
    """Return whether the daemon can no longer reach `goal` without an operator."""
    return goal in (RUNNING, READY) and isinstance(state, Over)
