"""Stopping and starting daemons to match a new configuration.

A reload restarts every plain daemon; an apply affects only the daemons that changed. Steps that
have to wait are added to the state as tasks, which `phases` performs.
"""

from __future__ import annotations

from lowsuper.core.daemon import Awaiting, Down, Looking, Starting, Stopping, Up
from lowsuper.core.daemon.common import ONESHOT
from lowsuper.core.daemon.states import CRASHED, UNREADY
from lowsuper.core.events import Forget, Kill, Reload, Say, Tell, TellAll
from lowsuper.core.master import legion, order, requests
from lowsuper.core.master.states import DRAIN, RELOAD, RELOADING, START, STARTED, STOP, Master
from lowsuper.core.model import is_timed, starts_with_master
from lowsuper.core.notes import MasterApplies

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.daemon import State
    from lowsuper.core.events import Applied, Loaded
    from lowsuper.core.hook import Hook
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.succession import Successions
    from lowsuper.core.units import Ns


def find_hooks(spec: MasterSpec, *phases: str) -> tuple[Hook, ...]:
    """Return the hooks of these phases, in file order, phase by phase."""
    return tuple(hook for phase in phases for hook in spec.hooks if hook.phase == phase)


def lacks_readiness(state: Master, daemons: Daemons) -> bool:
    """Return whether a startup or reload is only waiting for daemons to become ready.

    That wait may last forever, and the fix may be a new configuration. All other waits are bounded.
    """
    there = [each for each in daemons.values() if not order.is_idle(each)]
    return (
        state.todo == (STARTED,)
        and not any(map(_delays_reload, there))
        and any(map(_is_unready, there))
    )


def _delays_reload(daemon: State) -> bool:
    """Return whether a daemon is in a brief transition that is not part of a crash loop."""
    match daemon:
        case Starting() | Awaiting():
            return daemon.first and not _is_unready(daemon)
        case Stopping():
            return daemon.then not in (CRASHED, UNREADY)
        case _:
            return False


def _is_unready(daemon: State) -> bool:
    """Return whether a daemon is running and may take any time to become ready."""
    if isinstance(daemon, Awaiting):
        return not (daemon.lost or daemon.empty)
    return isinstance(daemon, Up) and not daemon.ready


def apply(spec: MasterSpec, state: Master, event: Applied, daemons: Daemons) -> Result:
    """Stop removed daemons, start added daemons and restart changed daemons."""
    names = {daemon.name for daemon in spec.daemons}
    state = state.replace(
        held=tuple(name for name in state.held if name in names),
        # Cancel the pending restarts of removed daemons.
        returning=tuple(name for name in state.returning if name in names),
    )
    covers = order.find_covers(state, daemons)
    kept = tuple(place for name, place in covers.items() if name in names)
    state = _expect(state, event.successions, daemons, kept)
    note = Say(MasterApplies(event.added, event.removed, (*event.changed, *event.spared)))
    gone = _forget(spec, daemons)
    removed = (*event.removed, *(place for name, place in state.aside if name in event.removed))
    state, ends = order.end(spec, state, removed, STOP, daemons)
    # A daemon that was removed and added again may still be stopping.
    wanted = (*event.added, *event.changed)
    there = tuple(name for name in wanted if not requests.is_absent(state, name, daemons))
    aside: Actions = ()
    rest = there
    if requests.has_overlap(spec):
        from lowsuper.core.master import overlap

        state, aside, rest, daemons = overlap.replace(spec, state, there, daemons)
    state, actions = requests.replace(spec, state, rest, daemons)
    absent = [
        each
        for each in spec.daemons
        if each.name in wanted and each.name not in (*there, *state.waiting)
    ]
    state, expels = legion.expel(state, absent, daemons)
    fresh = legion.choose_lasting(state, absent)
    state = state.replace(unsettled=state.unsettled + len(fresh))
    state, starts = order.start(state, fresh)
    state, more = order.start_waiting(spec, state, daemons)
    return state, (note, *gone, *ends, *aside, *actions, *expels, *starts, *more)


def _forget(spec: MasterSpec, daemons: Daemons) -> Actions:
    """Discard the inactive daemons that are no longer configured."""
    wanted = {daemon.name for daemon in spec.daemons}
    return tuple(
        Forget(name)
        for name, state in daemons.items()
        if name not in wanted and order.is_idle(state)
    )


def _expect(state: Master, successions: Successions, daemons: Daemons, kept: Names) -> Master:
    """Make successors wait for their predecessors to exit, except for the `kept` processes."""
    there = (
        (
            tuple(n for n in leavers if not (n in kept or requests.is_absent(state, n, daemons))),
            heirs,
        )
        for leavers, heirs in successions
    )
    return state.replace(successions=(*state.successions, *(pair for pair in there if pair[0])))


def has_no_outcome(daemon: State | None) -> bool:
    """Return whether a daemon has yet to report the outcome of its first start attempt."""
    return isinstance(daemon, Starting | Looking | Awaiting | Up) and daemon.first


def find_survivors(spec: MasterSpec, state: Master, daemons: Daemons) -> Names:
    """Return the processes that a graceful reload leaves running.

    An old instance keeps serving in place of a broken release. A job that one reload has already
    restarted may finish, since the job itself may be requesting the reloads.
    """
    if state.brutal or not (state.aside or state.repeated):
        return ()
    covers = order.find_covers(state, daemons)
    stopping = {*state.leaving, *(name for name, _ in state.ending), *order.find_leavers(state)}
    found = []
    for each in legion.choose(state, spec.daemons):
        if each.name in covers and each.overlap and not is_timed(each):
            found.append(covers[each.name])
        elif _is_repeated_job(state, each):
            run = daemons.get(each.name)
            found += [each.name] if isinstance(run, Up) and not run.ready else []
    return tuple(name for name in found if name not in stopping)


def is_replacing(state: Master) -> bool:
    """Return whether daemons stopped for a new configuration may still have to be started."""
    waiting = len(state.waiting) > len(state.blocked)
    pending = state.returning or state.cut_short or state.due
    return state.phase == RELOADING or waiting or bool(pending)


def is_drained(state: Master, daemons: Daemons) -> bool:
    """Return whether every process that a reload or shutdown stops has exited."""
    return state.alive <= sum(isinstance(daemons.get(name), Up) for name in state.survivors)


def _is_repeated_job(state: Master, daemon: DaemonSpec) -> bool:
    is_job = daemon.kind == ONESHOT and not starts_with_master(daemon)
    return is_job and daemon.name in state.repeated


def _resume_called(spec: MasterSpec, state: Master, served: Names, daemons: Daemons) -> Master:
    """Arrange for active manual, on-demand and scheduled daemons to start after the reload."""
    covered = {name for name, place in state.aside if place in state.survivors}
    cut_short, due = [], list(state.due)
    for each in spec.daemons:
        if starts_with_master(each) or each.name in state.survivors:
            continue
        is_idle = order.is_idle(daemons.get(each.name, Down()))
        if each.name in served or (is_idle and each.name in covered):
            due.append(each.name)
        elif not is_idle and not (state.brutal and _is_repeated_job(state, each)):
            cut_short.append(each.name)
    return state.replace(cut_short=tuple(cut_short), due=tuple(dict.fromkeys(due)))


def replace_all(
    spec: MasterSpec, state: Master, event: Loaded, daemons: Daemons, now: Ns
) -> Result:
    """Restart the daemons for a reload.

    Each daemon restarts independently, unless hooks or dependencies require all daemons to stop
    first. Queued touch hooks belong to the old configuration and are discarded.
    """
    names = {daemon.name for daemon in spec.daemons}
    phases = ("as-user",) if state.dropped else ("as-root", "as-user")
    # uWSGI runs the atexit hooks on reload; some configurations use them to stop a smart daemon.
    hooks = (*state.parting, *find_hooks(spec, *phases))
    ordered = order.has_order(spec)
    survivors = find_survivors(spec, state, daemons)
    state = _expect(state, event.successions, daemons, survivors)
    served: Names = ()
    aside: Actions = ()
    if requests.has_overlap(spec) and not (hooks or ordered or state.brutal):
        from lowsuper.core.master import overlap

        served = overlap.find(spec, state, tuple(names), daemons)
        state, aside = overlap.set_aside(state, served, daemons)
    state = state.replace(
        phase=RELOADING,
        since=now,
        touched=(),
        returning=(),
        parting=(),
        begun=tuple(name for name in state.begun if has_no_outcome(daemons.get(name))),
        held=tuple(name for name in state.held if name in names),
        survivors=survivors,
    )
    state = _resume_called(spec, state, served, daemons)
    stopped = tuple(name for name in daemons if name not in served and name not in survivors)
    # A start already in progress reports its own outcome, in addition to that of the new start.
    # Daemons that an earlier reload is still stopping are counted in `autostart`.
    pending = sum(map(has_no_outcome, daemons.values()))
    actions: Actions
    if ordered and not state.brutal:
        state = order.drop_waiting(state, state.waiting)
        state, actions = order.end(spec, state, stopped, RELOAD, daemons)
    else:
        state = state.replace(waiting=(), blocked=(), ending=(), leaving=(), coming=())
        # Reload follows Kill so that the killed daemons are started again.
        actions = (TellAll(Kill()), TellAll(Reload())) if state.brutal else (TellAll(Reload()),)
        if served or survivors:
            actions = (*aside, *(Tell(name, Reload()) for name in reversed(stopped)))
    actions = (*_forget(spec, daemons), *actions)
    if hooks or ordered:
        return state.replace(todo=(DRAIN, *hooks, START)), actions
    wanted = legion.choose_lasting(state, spec.daemons)
    idle = [
        each
        for each in wanted
        if each.name in served or order.is_idle(daemons.get(each.name, Down()))
    ]
    state = state.replace(unsettled=pending + len(wanted), todo=(STARTED,))
    state, expels = legion.expel(state, spec.daemons, daemons)
    state, starts = order.start(state, idle)
    return state, (*actions, *expels, *starts)
