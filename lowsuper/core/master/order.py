"""Start and stop ordering based on `requires`, `wants` and `after`.

A daemon starts when its `requires` dependencies are ready, and its `wants` and `after` dependencies
are ready or have failed. A daemon stopped along with a required dependency starts again when that
dependency does. Daemons stop in reverse order. Without these keys, all daemons start and stop
concurrently.
"""

from __future__ import annotations

from lowsuper.core.daemon import Backoff, Down, Looking, Over, Stopping, Up
from lowsuper.core.daemon.common import ONESHOT
from lowsuper.core.daemon.states import DOWN, FAILED
from lowsuper.core.events import Cleared, Halt, Reload, Reset, Say, Start, Stop, Tell
from lowsuper.core.master.states import BOOTING, ENDED, RELOADING, RUNNING, START, STOPPING, Master
from lowsuper.core.model import ON_DEMAND, is_timed, starts_with_master
from lowsuper.core.notes import DaemonNeeds
from lowsuper.core.units import exit_code

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from lowsuper.core.daemon import State
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.model import DaemonSpec, MasterSpec


def is_ordered(daemon: DaemonSpec) -> bool:
    """Return whether a daemon's start depends on others."""
    return bool(daemon.requires or daemon.wants or daemon.after)


def has_order(spec: MasterSpec) -> bool:
    """Return whether any daemon's start depends on others."""
    return any(map(is_ordered, spec.daemons))


def find_waiting(spec: MasterSpec, state: Master) -> frozenset[str]:
    """Return the daemons that the master is going to start automatically.

    During startup and reload, this includes daemons that have not been queued yet.
    """
    waiting = frozenset((*state.waiting, *state.resting))
    if state.phase not in (BOOTING, RELOADING):
        return waiting
    return waiting.union(
        daemon.name
        for daemon in spec.daemons
        if daemon.name not in state.held
        and daemon.legion in (None, *state.lordships)
        and starts_with_master(daemon)
    )


def is_ready(state: State) -> bool:
    """Return whether a daemon is running and ready, or is a completed oneshot."""
    if isinstance(state, Up):
        return state.ready
    return has_finished(state)


def has_finished(state: State | None) -> bool:
    """Return whether a daemon is a oneshot that has exited successfully."""
    return isinstance(state, Over) and state.outcome == "done"


def is_idle(state: State) -> bool:
    """Return whether a daemon has no processes and no pending restart."""
    return isinstance(state, Down | Over)


def is_serving(state: State | None) -> bool:
    """Return whether the main process of a daemon is running and ready."""
    return isinstance(state, Up) and state.ready and not state.background


def find_covers(state: Master, daemons: Daemons) -> dict[str, str]:
    """Map each daemon whose old instance is still serving to that instance's alias."""
    return {
        name: place
        for name, place in state.aside
        if is_serving(daemons.get(place)) and place not in state.leaving
    }


def spares_dependents(spec: MasterSpec, state: Master, daemons: Daemons) -> set[str]:
    """Return the daemons whose restart or failure does not stop their dependents.

    A oneshot is only a precondition for starting them, and a daemon whose old instance is still
    serving remains available.
    """
    oneshots = {each.name for each in spec.daemons if each.kind == ONESHOT}
    return oneshots.union(find_covers(state, daemons))


def start(state: Master, daemons: Sequence[DaemonSpec]) -> Result:
    """Start inactive daemons in file order; queue those that must wait for other daemons."""
    heirs = find_heirs(state)
    later = tuple(each.name for each in daemons if is_ordered(each) or each.name in heirs)
    now = tuple(each.name for each in daemons if not (is_ordered(each) or each.name in heirs))
    state = state.replace(alive=state.alive + len(now), waiting=(*state.waiting, *later))
    if state.waiting:  # a queued daemon may depend on the ones started now
        state = state.replace(coming=(*state.coming, *now))
    return state, tuple(Tell(name, Start()) for name in now)


def start_waiting(spec: MasterSpec, state: Master, daemons: Daemons) -> Result:
    """Start the queued daemons whose dependencies are now satisfied."""
    wanted = {daemon.name: daemon for daemon in spec.daemons}
    state, actions = _give_up_lost(wanted, state, daemons)
    heirs = find_heirs(state)
    pending = _find_pending(state)
    unready = {name for name in wanted if not is_ready(daemons.get(name, Down()))}
    unready.update(pending, state.leaving, (name for name, _ in state.ending))
    free = dict.fromkeys(
        name
        for name in state.waiting
        if name not in heirs and _is_free(wanted[name], unready, pending)
    )
    # The outcome of the previous run must not be mistaken for that of the pending start.
    stale = [n for n in state.waiting if type(daemons.get(n)) is Over and n not in free]
    actions = (*actions, *(Tell(name, Reset()) for name in stale))
    if not free:
        return state, actions
    state = state.replace(
        alive=state.alive + len(free),
        waiting=tuple(name for name in state.waiting if name not in free),
        coming=(*state.coming, *free),
        unsettled=state.unsettled + len(free.keys() & state.blocked),
        blocked=tuple(name for name in state.blocked if name not in free),
    )
    return state, (*actions, *(Tell(name, Start()) for name in free))


def find_heirs(state: Master) -> frozenset[str]:
    """Return the daemons that are waiting for a predecessor to release a resource."""
    return frozenset(name for _, heirs in state.successions for name in heirs)


def find_leavers(state: Master) -> frozenset[str]:
    """Return the daemons that must exit before their successors can start."""
    return frozenset(name for leavers, _ in state.successions for name in leavers)


def _note_left(state: Master, names: Iterable[str]) -> Master:
    """Stop waiting for these predecessors, which have exited or are no longer stopping."""
    gone, left = set(names), []
    for leavers, heirs in state.successions:
        rest = leavers if gone.isdisjoint(leavers) else tuple(n for n in leavers if n not in gone)
        if rest:
            left.append((rest, heirs))
    return state.replace(successions=tuple(left)) if state.successions else state


def _drop_waiting(state: Master, name: str) -> Master:
    counts = name not in state.blocked
    return state.replace(
        waiting=tuple(each for each in state.waiting if each != name),
        blocked=tuple(each for each in state.blocked if each != name),
        begun=tuple(each for each in state.begun if each != name),
        unsettled=max(0, state.unsettled - counts),
    )


def drop_waiting(state: Master, names: Names) -> Master:
    """Cancel the queued starts of these daemons."""
    for name in names:
        if name in state.waiting:
            state = _drop_waiting(state, name)
    return state


def _is_free(daemon: DaemonSpec, unready: set[str], pending: set[str]) -> bool:
    """Return whether a daemon's dependencies allow it to start.

    Daemons usually become ready in file order, so checking the last name first is fastest.
    """
    return (
        unready.isdisjoint(reversed(daemon.requires))
        and pending.isdisjoint(reversed(daemon.wants))
        and pending.isdisjoint(reversed(daemon.after))
    )


def _find_pending(state: Master) -> set[str]:
    """Return the daemons whose first start attempt is in progress or still expected."""
    return set(state.waiting).difference(state.blocked).union(state.coming, state.returning)


def _give_up_lost(wanted: dict[str, DaemonSpec], state: Master, daemons: Daemons) -> Result:
    """Mark queued daemons as blocked if a required dependency is not going to start."""
    pending = _find_pending(state)
    lost = {
        name
        for name in wanted
        if name not in pending
        and is_idle(found := daemons.get(name, Down()))
        and not is_ready(found)
    }
    actions: Actions = ()
    hopeful = [name for name in state.waiting if name not in lost]
    more = bool(lost)
    while more:  # repeat, since an earlier daemon may require one that was just blocked
        more = False
        for name in hopeful:
            if name not in lost and not lost.isdisjoint(wanted[name].requires):
                other = next(other for other in wanted[name].requires if other in lost)
                actions = (*actions, Say(DaemonNeeds(name, other, started=False)))
                lost.add(name)
                more = True
    return _block(state, tuple(name for name in hopeful if name in lost)), actions


def end(spec: MasterSpec, state: Master, names: Names, how: str, daemons: Daemons) -> Result:
    """Stop these daemons in reverse dependency order.

    `mode` is STOP, RELOAD or TERMINATE. Any other text is the logged reason for a TERMINATE.
    """
    state = drop_waiting(state, names)
    gone = [name for name, _ in state.ending if name in names]
    pairs = [pair for pair in state.ending if pair[0] not in gone]
    pairs += [
        (name, how)
        for name in names
        if not is_idle(daemons.get(name, Down())) or name in state.coming
    ]
    return end_more(spec, state.replace(ending=tuple(pairs)))


def end_more(spec: MasterSpec, state: Master) -> Result:
    """Stop the queued daemons whose dependents have stopped, in reverse start order."""
    if not state.ending:
        return state, ()
    free = {name for name, _ in state.ending}
    going = free.union(state.leaving)
    for daemon in spec.daemons:
        if daemon.name in going:
            free.difference_update(daemon.requires, daemon.wants, daemon.after)
            if not free:
                return state, ()
    now = [pair for pair in reversed(state.ending) if pair[0] in free]
    state = state.replace(
        ending=tuple(pair for pair in state.ending if pair[0] not in free),
        leaving=tuple(dict.fromkeys((*state.leaving, *(name for name, _ in now)))),
    )
    return state, tuple(Tell(name, _build_end(how)) for name, how in now)


def stay(spec: MasterSpec, state: Master, names: Names) -> Result:
    """Remove these daemons from the stop order, and stop those that were waiting for them."""
    state = _note_left(state, tuple(name for name, _ in state.ending if name in names))
    state = state.replace(
        ending=tuple(pair for pair in state.ending if pair[0] not in names),
        leaving=tuple(name for name in state.leaving if name not in names),
    )
    return end_more(spec, state)


def _build_end(how: str) -> DaemonEvent:
    match how:
        case "stop":
            return Stop()
        case "reload":
            return Reload()
        case "halt":
            return Halt()
        case _:
            return Halt(how)


def note_down(spec: MasterSpec, state: Master, name: str) -> Result:
    """Record that a daemon is down, and stop the daemons that were waiting for it."""
    state = _note_left(state, (name,))
    if not (state.ending or state.leaving or state.coming):
        return state, ()
    state = state.replace(
        ending=tuple(pair for pair in state.ending if pair[0] != name),
        leaving=tuple(each for each in state.leaving if each != name),
        coming=tuple(each for each in state.coming if each != name),
    )
    return end_more(spec, state)


def take_returning(state: Master, name: str) -> tuple[bool, Master]:
    """Clear a stopped daemon's pending restart and return whether it had one."""
    if name not in state.returning or state.phase in (STOPPING, ENDED):
        return False, state
    returning = tuple(each for each in state.returning if each != name)
    return True, state.replace(returning=returning)


def note_settled(state: Master, name: str) -> Master:
    """Record that a daemon's first start attempt has succeeded or failed."""
    if name not in state.coming:
        return state
    return state.replace(coming=tuple(each for each in state.coming if each != name))


def block(spec: MasterSpec, state: Master, name: str) -> Master:
    """Mark the queued dependents of a daemon as blocked after its first attempt failed.

    They still start if the daemon becomes ready later.
    """
    others = with_dependents(spec, (name,))
    return _block(state, tuple(each for each in state.waiting if each in others))


def _block(state: Master, names: Names) -> Master:
    """Mark queued daemons as blocked, so that startup or reload does not wait for them."""
    names = tuple(name for name in names if name not in state.blocked)
    return state.replace(
        blocked=(*state.blocked, *names), unsettled=max(0, state.unsettled - len(names))
    )


def end_with_dependents(
    spec: MasterSpec, state: Master, names: Names, how: str, daemons: Daemons
) -> Result:
    """Stop these daemons and all daemons that require them.

    The dependents start again when their dependencies do. `mode` is as in `stop`.
    """
    others = tuple(
        name
        for name in with_dependents(spec, names)
        if name not in (*names, *state.waiting)
        and (not is_idle(daemons.get(name, Down())) or name in state.coming)
    )
    if START not in state.todo:  # otherwise the pending START task starts them
        back = tuple(name for name in others if name not in (*state.held, *state.returning))
        state = state.replace(returning=(*state.returning, *back))
    return end(spec, state, (*names, *others), how, daemons)


def resume(spec: MasterSpec, state: Master, daemons: Daemons) -> Result:
    """Allow exited daemons to restart if their dependencies are now ready."""
    resting = {name: daemon for name in state.resting if _rests(daemon := daemons.get(name))}
    ending = {name for name, _ in state.ending}  # about to stop, so not worth restarting
    covers = find_covers(state, daemons)
    free = tuple(
        daemon.name
        for daemon in spec.daemons
        if daemon.name in resting
        and daemon.name not in ending
        and all(name in covers for name in find_missing(daemon, daemons))
    )
    state = state.replace(resting=tuple(name for name in resting if name not in free))
    return state, tuple(Tell(name, Cleared()) for name in free)


def _rests(state: State | None) -> bool:
    return isinstance(state, Backoff) and state.waits


def find_missing(daemon: DaemonSpec, daemons: Daemons) -> Names:
    """Return the dependencies that currently prevent a daemon from restarting.

    A `requires` dependency must be ready. A `wants` dependency is awaited only while it is
    starting, or is about to restart after a stable run.
    """
    return tuple(
        name
        for names, is_missed in ((daemon.requires, _is_away), (daemon.wants, _is_coming))
        for name in names
        if is_missed(daemons.get(name, Down()))
    )


def _is_away(state: State) -> bool:
    return not is_ready(state)


def _is_coming(state: State) -> bool:
    match state:
        case Up(ready=ready):
            return not ready
        case Stopping(then=then):
            return then != DOWN
        case Backoff(spawns=spawns, waits=waits):
            return not (spawns or waits)
        case Looking(held=held):
            return not held
        case _:
            return not is_idle(state)


def with_required(spec: MasterSpec, names: Iterable[str]) -> Names:
    """Return these daemons and their transitive `requires` and `wants`, in file order."""
    wanted = {daemon.name: daemon for daemon in spec.daemons}
    found: set[str] = set()
    todo = [name for name in names if name in wanted]
    while todo:
        name = todo.pop()
        if name not in found:
            found.add(name)
            todo += [*wanted[name].requires, *wanted[name].wants]
    return tuple(name for name in wanted if name in found)


def with_dependents(spec: MasterSpec, names: Iterable[str]) -> Names:
    """Return these daemons and all daemons that transitively require them, in file order."""
    found = set(names)
    grown = True
    while grown:
        grown = False
        for daemon in spec.daemons:
            if daemon.name not in found and not found.isdisjoint(daemon.requires):
                found.add(daemon.name)
                grown = True
    return tuple(daemon.name for daemon in spec.daemons if daemon.name in found)


def is_done(spec: MasterSpec, state: Master, daemons: Daemons) -> bool:
    """Return whether no daemon is running and none will start automatically."""
    if state.phase != RUNNING or state.alive or state.todo or state.loading or not spec.daemons:
        return False
    if any(is_timed(each) or each.start == ON_DEMAND for each in spec.daemons):
        return False
    # A daemon that is still Down was never started, because a required dependency failed.
    pending = {*state.waiting, *state.held, *state.returning}.difference(state.blocked)
    return all(
        type(daemons.get(each.name)) is Over or (each.legion is None and each.name not in pending)
        for each in spec.daemons
    )


def judge(spec: MasterSpec, daemons: Daemons) -> int:
    """Return the exit code of the first failed daemon, or 0 if none failed."""
    for each in spec.daemons:
        end = daemons.get(each.name)
        if isinstance(end, Over) and end.outcome == FAILED:
            return 1 if end.status is None else exit_code(end.status) or 1
    return 0
