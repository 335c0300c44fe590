"""Daemons of which the next instance is ready before the last one ends (`overlap`).

What runs is set aside: it becomes a daemon of its own, NAME~RUN, which no configuration has, and
its place is free for a start as any other. The old process covers for the daemon until a new one
has been ready for `min_uptime`, or the daemon is stopped. A broken release thus causes no outage.
A run of a daemon that runs at certain times is set aside when the next one is due, and ends by
itself.
"""

from __future__ import annotations

from lowsuper.core.daemon import Down, Up
from lowsuper.core.events import SetAside
from lowsuper.core.master import order
from lowsuper.core.master.states import START, Master
from lowsuper.core.model import is_timed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.model import MasterSpec

READY = "the next one is ready"
MOST_RUNS = 100  # of one daemon at the same time: one that never ends must not fill the machine


def find(spec: MasterSpec, state: Master, names: Names, daemons: Daemons) -> Names:
    """Return those of the daemons that can be set aside now: they serve, and nothing ends them."""
    wanted = [each.name for each in spec.daemons if each.overlap and each.name in names]
    if not wanted or START in state.todo:
        return ()
    busy = {
        *(name for name, _ in state.ending),
        *state.leaving,
        *state.coming,
        *state.returning,
        *order.find_leavers(state),
        *order.find_covers(state, daemons),  # the current process has not reached min_uptime
    }
    return tuple(
        name for name in wanted if name not in busy and order.is_serving(daemons.get(name))
    )


def set_aside(state: Master, names: Names, daemons: Daemons) -> Result:
    """Set daemons aside that `find` has found; each has to be started then."""
    pairs = tuple((name, f"{name}~{daemons[name].run}") for name in names)
    places = dict(pairs)
    begun = tuple(places.get(name, name) for name in state.begun)
    state = state.replace(aside=(*state.aside, *pairs), begun=begun)
    return state, tuple(SetAside(name, place) for name, place in pairs)


def replace(
    spec: MasterSpec, state: Master, names: Names, daemons: Daemons
) -> tuple[Master, Actions, Names, Daemons]:
    """Start the next instances of those of the daemons that can be set aside.

    Returns:
        The state; what is to be done, nothing if there are none; the other daemons, of which the
        last ones have to end first; and the states of all, as they are then.
    """
    there = find(spec, state, names, daemons)
    if not there:
        return state, (), names, daemons
    state, actions, seen = begin_next(spec, state, there, daemons)
    rest = tuple(name for name in names if name not in there)
    return state, actions, rest, seen


def begin_next(
    spec: MasterSpec, state: Master, there: Names, daemons: Daemons
) -> tuple[Master, Actions, Daemons]:
    """Set daemons aside, and start their next instances.

    Returns:
        The state; what is to be done; and the states of all, as they are then.
    """
    state, actions = set_aside(state, there, daemons)
    fresh = [each for each in spec.daemons if each.name in there]
    state = state.replace(unsettled=state.unsettled + len(fresh))
    state, starts = order.start(state, fresh)
    # Whoever looks at them in this very step finds that they have been told to start.
    told = (name for name in there if name not in (*state.coming, *state.waiting))
    state = state.replace(coming=(*state.coming, *told))
    seen = {**daemons, **{name: Down(daemons[name].run) for name in there}}
    return state, (*actions, *starts), seen


def find_runs(state: Master, names: Names, daemons: Daemons) -> Names:
    """Return those of the daemons that are due again while a run of theirs goes on by itself."""
    busy = {*(name for name, _ in state.ending), *state.leaving, *state.returning}
    others = [name for name, _ in state.aside]
    return tuple(
        name
        for name in names
        if name not in busy
        and isinstance(daemons.get(name), Up)
        and others.count(name) < MOST_RUNS - 1
    )


def find_aside(state: Master, names: Names) -> Names:
    """Return what was set aside of these daemons, and is there yet."""
    return tuple(place for name, place in state.aside if name in names)


def end(spec: MasterSpec, state: Master, name: str, daemons: Daemons) -> Result:
    """Stop the old process if the new one has started successfully; scheduled runs continue."""
    new = daemons.get(name, Down())
    if not order.is_ready(new) or (isinstance(new, Up) and new.confirm_at):
        return state, ()
    if any(each.name == name and is_timed(each) for each in spec.daemons):
        return state, ()
    there = find_aside(state, (name,))
    return order.end(spec, state, there, READY, daemons) if there else (state, ())
