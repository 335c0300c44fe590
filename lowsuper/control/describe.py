"""What daemons, legions and outcomes look like to who asks at the control socket. Pure."""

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
    """Return a time as it goes over the wire: seconds, to the microsecond."""
    return round(time / SECOND, 6)


# Daemons.


class Place(Record):
    """What is known of a daemon besides its specification, state and chronicle."""

    waiting: bool = False  # for those that it comes after
    leaf: str | None = None  # the directory of its cgroup
    status_text: str | None = None
    missing: tuple[str, ...] = ()  # of those that it waits for, who is not ready
    next_run: Ns | None = None  # CLOCK_REALTIME, of one that runs at certain times
    listens: bool = False  # the first connection starts it

    @property
    def call(self) -> str:
        """The state of a daemon that waits to be called; "": nothing calls it."""
        if self.next_run is not None:
            return "scheduled"
        return "listening" if self.listens else ""


def state_word(  # noqa: PLR0911
    spec: DaemonSpec, state: State, *, waiting: bool = False, call: str = ""
) -> str:
    """Return the one word for a state.

    Args:
        spec: the daemon.
        state: where it is.
        waiting: it waits for daemons that come first.
        call: see `Place.call`.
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
    """Return the last life of a daemon that has begun; 0: none has."""
    # One that is looked for gets the number of the life that is about to begin.
    return max(0, state.run - 1) if isinstance(state, Looking) else state.run


def pid_of(state: State) -> int:
    """Return the process of a daemon; 0: it has none, or none is known yet."""
    return state.pid if isinstance(state, Up | Awaiting | Stopping) else 0


def describe(state: State, *, waiting: bool = False) -> str:  # noqa: C901, PLR0911, PLR0912  # a table
    """Return a state in a few words that stay true while time goes on."""
    match state:
        case Down():
            return "waiting for those that come first" if waiting else "down"
        case Looking(held=held):
            return "another master governs its pidfile" if held else "looking whether it runs"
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
            return "waiting for those that it needs" if waits else "waiting before the next try"
        case Over(outcome=outcome, status=status):
            how = "never ran" if status is None else messages.format_status(status)
            return f"{'given up' if outcome == 'failed' else outcome}, {how}"
    raise AssertionError(f"not handled: {state!r}")


def describe_exit(last: Exit | None) -> dict[str, object] | None:
    """Return how the last life of a daemon ended, as the protocol has it."""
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
    """Return a daemon as the protocol has it. It holds nothing that changes by itself."""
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
        words = f"waits for {', '.join(first)}"
    if place.call and isinstance(state, Down) and not place.waiting:
        words = "waits for a connection" if place.listens else "waits for its time"
    if isinstance(state, Down) and spec.legion is not None:
        words += f"; runs on the lord of {spec.legion} only"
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
    """Return how the first start of a daemon went, as the protocol has it."""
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


def decide(  # noqa: C901, PLR0911  # a table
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
    """Return in words whether and when a daemon starts again, and why.

    Args:
        spec: the daemon.
        state: where it is.
        now: CLOCK_MONOTONIC.
        waiting: it waits for daemons that come first.
        held: an operator has stopped it.
        missing: of those, who is not ready, and its state in words.
        barred: see `explain_barred`.
        next_run: when that is, of one that runs at certain times.
    """
    if missing and not (held or barred) and isinstance(state, Down | Backoff):
        names = " and ".join(name for name, _ in missing)
        why = "; ".join(f"{name}: {words}" for name, words in missing)
        return f"starts when {names} {'are' if len(missing) > 1 else 'is'} ready ({why})"
    if next_run and not (held or barred) and isinstance(state, Down | Over):
        return f"runs next at {next_run}; start runs it now"
    match state:
        case Backoff(until=until, spawns=spawns):
            pause = format_duration(max(0, until - now))
            return f"starts again in {pause}, after {spawns} start(s) that did not last"
        case Over(outcome="done"):
            return "has done what it was for; it does not start again by itself"
        case Over(outcome="failed"):
            return "given up; reset-failed or start clears that"
        case Over():
            return f"does not start again by itself (restart = {spec.restart})"
        case Down() if held:
            return "was stopped by an operator; start brings it back"
        case Down() if barred:
            return barred
        case Down() if waiting:
            first = ", ".join((*spec.requires, *spec.wants, *spec.after))
            return f"starts when what comes first is ready: {first}" if first else "starts soon"
        case Down():
            return "is not wanted now"
        case Stopping(deadline=deadline, killed=killed):
            left = format_duration(max(0, deadline - now))
            return "was sent SIGKILL" if killed else f"is asked to end; SIGKILL in {left}"
        case _:
            again = "ends the master with it" if spec.control else f"restart = {spec.restart}"
            return f"runs or is about to; when it ends: {again}"


def explain_barred(legion: str, view: View | None) -> str:
    """Return what a daemon waits for while this node is not the lord of its legion.

    Args:
        legion: the name.
        view: what its agent knows, if it has said anything.
    """
    text = f"starts when this node is the lord of the legion {legion}"
    if view is None:
        return text
    lord = next((node.name for node in view.nodes if node.uuid == view.lord), "")
    if lord:
        return f"{text}, which {lord} is now"
    return f"{text}: {view.note}" if view.note else text


def describe_legion(view: View, now: Ns) -> dict[str, object]:
    """Return a legion as the protocol has it.

    Args:
        view: what its agent knows.
        now: CLOCK_BOOTTIME in nanoseconds.
    """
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
    """Return why the last start failed, in a line; None: it did not."""
    return None if note is None else messages.format_note(note)


# Waiting.


def has_come(goal: str, state: State, past: RunId | None, begun: RunId) -> bool:
    """Return whether a daemon is where somebody waits for it to be.

    Args:
        goal: one of `GOALS`.
        state: where it is.
        past: the last life that does not count; None: all count.
        begun: the life that it had when the waiting began.
    """
    if goal == STOPPED:
        return isinstance(state, Down | Over)
    run = run_of(state)
    if run < begun or (past is not None and past > begun):
        past, begun = None, 0  # it was taken out and put back meanwhile, and counts anew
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
    """Return whether it does not get there by itself any more."""
    return goal in (RUNNING, READY) and isinstance(state, Over)
