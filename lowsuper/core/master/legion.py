"""Starting and stopping legion daemons, which run only while this node is the lord.

The `legion` package reports leadership changes. On any other node, no start, reload or apply starts
these daemons, and an instance left over from an earlier master is stopped.
"""

from __future__ import annotations

from lowsuper.core.daemon import Down, Stopping
from lowsuper.core.daemon.states import DOWN, RELOADED
from lowsuper.core.events import Expel, Say, Tell
from lowsuper.core.master import order
from lowsuper.core.master.states import RELOADING, START, Master
from lowsuper.core.model import starts_with_master
from lowsuper.core.notes import DaemonBarred, LegionLost

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from lowsuper.core.daemon import State
    from lowsuper.core.events import LordChanged
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.model import DaemonSpec, MasterSpec


def is_barred(state: Master, daemon: DaemonSpec) -> bool:
    """Return whether a daemon belongs to a legion of which this node is not the lord."""
    return daemon.legion is not None and daemon.legion not in state.lordships


def choose(state: Master, daemons: Iterable[DaemonSpec]) -> list[DaemonSpec]:
    """Return the daemons that may run on this node and were not stopped manually."""
    held, mine = frozenset(state.held), (None, *state.lordships)
    return [each for each in daemons if each.name not in held and each.legion in mine]


def choose_lasting(state: Master, daemons: Iterable[DaemonSpec]) -> list[DaemonSpec]:
    """Return the enabled daemons that start together with the master."""
    return [each for each in choose(state, daemons) if starts_with_master(each)]


def find_counted(spec: MasterSpec, state: Master, daemons: Daemons) -> Names:
    """Return the daemons that the current reload is stopping and expects to start again."""
    if state.phase != RELOADING or START in state.todo:
        return ()
    return tuple(
        each.name
        for each in choose_lasting(state, spec.daemons)
        if each.name not in state.returning and is_reloaded(daemons.get(each.name))
    )


def is_reloaded(daemon: State | None) -> bool:
    """Return whether a daemon is being stopped for a reload."""
    return isinstance(daemon, Stopping) and daemon.then == RELOADED


def is_leaving(daemon: State | None) -> bool:
    """Return whether a daemon is stopping and its own state machine will not restart it."""
    return isinstance(daemon, Stopping) and daemon.then in (RELOADED, DOWN)


def bring_back(state: Master, names: Iterable[str], counted: Names, daemons: Daemons) -> Master:
    """Arrange for daemons that are currently stopping to start again once they are down.

    This is a regular start, because their configuration may have changed.

    Args:
        names: The candidates; none of them may be in `state.restarting` yet.
        reloading: The result of `find_reloading` from before the daemons were enabled.
    """
    # A reload that has completed, or that skipped these daemons, does not start them again.
    going = (name for name in names if is_leaving(daemons.get(name)) and name not in counted)
    return state.replace(returning=(*state.returning, *going))


def expel(state: Master, wanted: Iterable[DaemonSpec], daemons: Daemons) -> Result:
    """Stop any running instances of smart daemons that are not allowed on this node."""
    actions: Actions = ()
    for daemon in wanted:
        # A plain daemon cannot have outlived an earlier master.
        if not is_barred(state, daemon) or daemon.pidfile is None:
            continue
        if order.is_idle(daemons.get(daemon.name, Down())):
            why = f"this node is not the lord of legion {daemon.legion}"
            actions = (*actions, Tell(daemon.name, Expel(why)))
    return state.replace(alive=state.alive + len(actions)), actions


def say_barred(state: Master, wanted: Sequence[DaemonSpec]) -> Actions:
    """Log each requested start that is refused because this node is not the lord."""
    return tuple(
        Say(DaemonBarred(daemon.name, daemon.legion))
        for daemon in wanted
        if daemon.legion is not None and is_barred(state, daemon)
    )


def change(spec: MasterSpec, state: Master, event: LordChanged, daemons: Daemons) -> Result:
    """Start or stop a legion's daemons after this node gained or lost leadership."""
    if event.lord == (event.legion in state.lordships):
        return state, ()
    if event.lord:
        state = state.replace(lordships=(*state.lordships, event.legion))
        return _gain(spec, state, event.legion, daemons)
    return _lose(spec, state, event, daemons)


def _gain(spec: MasterSpec, state: Master, legion: str, daemons: Daemons) -> Result:
    if START in state.todo:
        return state, ()  # the pending START task starts them
    wanted = [
        daemon
        for daemon in spec.daemons
        if daemon.legion == legion
        and starts_with_master(daemon)
        and daemon.name not in (*state.held, *state.waiting, *state.returning)
    ]
    idle = [
        each
        for each in wanted
        if order.is_idle(daemons.get(each.name, Down())) and each.name not in state.coming
    ]
    state = state.replace(unsettled=state.unsettled + len(idle))
    names = tuple(each.name for each in wanted)
    # A reload in progress does not restart these daemons: they were disallowed when it began.
    state = bring_back(state, names, (), daemons)
    state, actions = order.start(state, idle)
    state, ends = order.stay(spec, state, names)
    state, more = order.start_waiting(spec, state, daemons)
    return state, (*actions, *ends, *more)


def _lose(spec: MasterSpec, before: Master, event: LordChanged, daemons: Daemons) -> Result:
    lordships = tuple(legion for legion in before.lordships if legion != event.legion)
    state = before.replace(lordships=lordships)
    names = tuple(daemon.name for daemon in spec.daemons if daemon.legion == event.legion)
    # A reload in progress must no longer wait for these daemons to start again.
    lost = sum(name in names for name in find_counted(spec, before, daemons))
    state = state.replace(
        unsettled=max(0, state.unsettled - lost),
        returning=tuple(name for name in state.returning if name not in names),
    )
    ended = order.with_dependents(spec, names)
    count = sum(not order.is_idle(daemons.get(name, Down())) for name in ended)
    say = Say(LegionLost(event.legion, event.why, count))
    state, actions = order.end_with_dependents(spec, state, names, event.why, daemons)
    return state, (say, *actions)
