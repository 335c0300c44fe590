"""Overlapping restarts, which start a new instance before stopping the old one.

The running instance is renamed to NAME~RUN and becomes a separate daemon outside the configuration,
so that NAME can start normally. The old instance keeps serving until a new one has been ready for
`min_uptime`, or the daemon is stopped. A broken release thus causes no outage.

An active run of a scheduled daemon is renamed in the same way when the next run is due, and is left
to finish.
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
MOST_RUNS = 100  # per daemon, so that a job that never exits cannot exhaust the host


def find(spec: MasterSpec, state: Master, names: Names, daemons: Daemons) -> Names:
    """Return the named `overlap` daemons that are ready and not starting or stopping."""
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
    """Rename the running instances to NAME~RUN. The caller must start the new instances."""
    pairs = tuple((name, f"{name}~{daemons[name].run}") for name in names)
    places = dict(pairs)
    begun = tuple(places.get(name, name) for name in state.begun)
    state = state.replace(aside=(*state.aside, *pairs), begun=begun)
    return state, tuple(SetAside(name, place) for name, place in pairs)


def replace(
    spec: MasterSpec, state: Master, names: Names, daemons: Daemons
) -> tuple[Master, Actions, Names, Daemons]:
    """Start an overlapping restart for each named daemon that allows one.

    Returns:
        The new state, the actions (empty if no daemon qualifies), the remaining daemons, which need
        a normal restart, and the updated daemon states.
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
    """Rename the running instances of these daemons and start new ones.

    Returns:
        The new state, the actions and the updated daemon states.
    """
    state, actions = set_aside(state, there, daemons)
    fresh = [each for each in spec.daemons if each.name in there]
    state = state.replace(unsettled=state.unsettled + len(fresh))
    state, starts = order.start(state, fresh)
    # Later code in the same step must see these daemons as starting.
    told = (name for name in there if name not in (*state.coming, *state.waiting))
    state = state.replace(coming=(*state.coming, *told))
    seen = {**daemons, **{name: Down(daemons[name].run) for name in there}}
    return state, (*actions, *starts), seen


def find_runs(state: Master, names: Names, daemons: Daemons) -> Names:
    """Return the running scheduled daemons that may start an additional concurrent run."""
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
    """Return the aliases of the remaining old instances of these daemons."""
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
