"""Overlapping restarts, which start a new instance before stopping the old one.

The running instance is renamed to NAME~RUN and becomes a separate daemon outside the configuration,
so that NAME can start normally. The old instance keeps serving until a new one has been ready for
`min_uptime`, or the daemon is stopped. A broken release thus causes no outage.

An active run of a scheduled daemon is renamed in the same way when the next run is due, and is left
to finish.
"""

from __future__ import annotations

from lowsuper.core.daemon import Down, Up
from lowsuper.core.events import RenameOldInstance
from lowsuper.core.master import dependencies
from lowsuper.core.master.states import START, MasterState
from lowsuper.core.spec.model import is_scheduled

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.master.states import Actions, Daemons, Names, Result
    from lowsuper.core.spec.model import MasterSpec

STOP_REASON = "the next one is ready"
MAX_CONCURRENT_RUNS = 100  # per daemon, so that a job that never exits cannot exhaust the host


def find_replaceable(spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons) -> Names:
    """Return the named `overlap` daemons that are ready and not starting or stopping."""
    candidates = [each.name for each in spec.daemons if each.overlap and each.name in names]
    if not candidates or START in state.tasks:
        return ()
    busy = {
        *(name for name, _ in state.stop_queue),
        *state.stopping,
        *state.starting,
        *state.restarting,
        *dependencies.find_predecessors(state),
        *dependencies.find_serving_old_instances(
            state, daemons
        ),  # the current process has not reached min_uptime
    }
    return tuple(
        name
        for name in candidates
        if name not in busy and dependencies.is_serving(daemons.get(name))
    )


def rename_old_instances(state: MasterState, names: Names, daemons: Daemons) -> Result:
    """Rename the running instances to NAME~RUN. The caller must start the new instances."""
    pairs = tuple((name, f"{name}~{daemons[name].run}") for name in names)
    aliases = dict(pairs)
    background_starts = tuple(aliases.get(name, name) for name in state.background_starts)
    state = state.replace(
        old_instances=(*state.old_instances, *pairs), background_starts=background_starts
    )
    return state, tuple(RenameOldInstance(name, alias) for name, alias in pairs)


def replace(
    spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons
) -> tuple[MasterState, Actions, Names, Daemons]:
    """Start an overlapping restart for each named daemon that allows one.

    Returns:
        The new state, the actions (empty if no daemon qualifies), the remaining daemons, which need
        a normal restart, and the updated daemon states.
    """
    replaceable = find_replaceable(spec, state, names, daemons)
    if not replaceable:
        return state, (), names, daemons
    state, actions, updated = start_new_instances(spec, state, replaceable, daemons)
    rest = tuple(name for name in names if name not in replaceable)
    return state, actions, rest, updated


def start_new_instances(
    spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons
) -> tuple[MasterState, Actions, Daemons]:
    """Rename the running instances of these daemons and start new ones.

    Returns:
        The new state, the actions and the updated daemon states.
    """
    state, actions = rename_old_instances(state, names, daemons)
    specs = [each for each in spec.daemons if each.name in names]
    state = state.replace(pending_starts=state.pending_starts + len(specs))
    state, starts = dependencies.start(state, specs)
    # Later code in the same step must see these daemons as starting.
    starting = (name for name in names if name not in (*state.starting, *state.waiting))
    state = state.replace(starting=(*state.starting, *starting))
    updated = {**daemons, **{name: Down(daemons[name].run) for name in names}}
    return state, (*actions, *starts), updated


def find_overlapping_jobs(state: MasterState, names: Names, daemons: Daemons) -> Names:
    """Return the running scheduled daemons that may start an additional concurrent run."""
    busy = {*(name for name, _ in state.stop_queue), *state.stopping, *state.restarting}
    owners = [name for name, _ in state.old_instances]
    return tuple(
        name
        for name in names
        if name not in busy
        and isinstance(daemons.get(name), Up)
        and owners.count(name) < MAX_CONCURRENT_RUNS - 1
    )


def find_old_instances(state: MasterState, names: Names) -> Names:
    """Return the aliases of the remaining old instances of these daemons."""
    return tuple(alias for name, alias in state.old_instances if name in names)


def stop_old_instances(spec: MasterSpec, state: MasterState, name: str, daemons: Daemons) -> Result:
    """Stop the old process if the new one has started successfully; scheduled runs continue."""
    new = daemons.get(name, Down())
    if not dependencies.is_ready(new) or (isinstance(new, Up) and new.confirm_at):
        return state, ()
    if any(each.name == name and is_scheduled(each) for each in spec.daemons):
        return state, ()
    aliases = find_old_instances(state, (name,))
    return dependencies.stop(spec, state, aliases, STOP_REASON, daemons) if aliases else (state, ())
