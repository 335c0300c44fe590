"""Overlapping restarts, which start a new instance before stopping the old one.

The running instance is renamed to NAME~RUN and becomes a separate daemon outside the configuration,
so that NAME can start normally. The old instance keeps serving until a new one has passed its trial
(see `rollout`), or the daemon is stopped. A broken release thus causes no outage.

An active run of a scheduled daemon is renamed in the same way when the next run is due, and is left
to finish.

Another `apply` replaces an instance that is still on trial, even if the file is the same. After the
trial, nothing returns to an old instance that drains. After a revert, the old instance stands in
for NAME until it exits or the next deployment.
"""

from __future__ import annotations

from collections.abc import Collection

from lowsuper.core.daemon import Down, Up
from lowsuper.core.events import RenameOldInstance, RestoreOldInstance
from lowsuper.core.master import start_order
from lowsuper.core.master.conditions import is_healthy, is_serving
from lowsuper.core.master.pending import (
    find_owner,
    find_pending,
    find_previous,
    find_serving_old_instances,
    is_set_aside,
    is_stopped,
)
from lowsuper.core.master.states import FAILED, RETIRE, START, TERMINATE, MasterState
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.base.aliases import is_alias_of, make_alias, strip_alias
lazy from lowsuper.core.master import stop_order
lazy from lowsuper.core.master.dependencies import find_unmet, with_dependents
lazy from lowsuper.core.master.deploy import trials
lazy from lowsuper.core.master.states import Actions, Daemons, Names, Result
lazy from lowsuper.core.spec.model import MasterSpec

MAX_CONCURRENT_RUNS = 100  # per daemon, so that a job that never exits cannot exhaust the host


def find_replaceable(
    spec: MasterSpec, state: MasterState, names: Collection[str], daemons: Daemons
) -> Names:
    """Return the named `overlap` daemons that are ready and not starting or stopping."""
    if not index_of(spec).has_overlap or START in state.tasks:
        return ()
    # If an old instance is still serving, the current process has not passed its trial. It is
    # stopped rather than kept as well, unless the old instance is unhealthy.
    serving = find_serving_old_instances(state, daemons).items()
    excluded = {name for name, old in serving if is_healthy(daemons[old])}
    excluded.update(name for wait in state.order.waits for name in wait.exits)
    return tuple(
        each.name
        for each in index_of(spec).select(names)
        if each.overlap
        and not is_scheduled(each)  # the process of a former service would pass for one of its runs
        and each.name not in excluded
        and is_serving(daemons.get(each.name))
        and trials.is_settled(state, each.name)
    )


def rename_old_instances(state: MasterState, names: Names, daemons: Daemons) -> Result:
    """Rename the running instances to NAME~RUN. The caller must start the new instances."""
    aliases = {name: make_alias(name, daemons[name].run) for name in names}
    deployment = state.deployment
    state = state.with_order(
        background=frozenset(aliases.get(name, name) for name in state.order.background),
        attempts=tuple(x.replace(name=aliases.get(x.name, x.name)) for x in state.order.attempts),
    ).with_deployment(
        old_instances=(*deployment.old_instances, *aliases.items()),
        pinned=deployment.pinned.union(aliases[name] for name in deployment.pinned & {*names}),
    )
    return state, tuple(RenameOldInstance(name, alias) for name, alias in aliases.items())


def add_old_instances(state: MasterState, name: str, removed: Names) -> MasterState:
    """Let removed daemons, such as surplus replicas, serve as old instances of another."""
    aliases = frozenset(removed)
    others = (pair for pair in state.deployment.old_instances if pair[1] not in aliases)
    return state.with_deployment(old_instances=(*others, *((name, each) for each in removed)))


def hand_over(spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons) -> MasterState:
    """Before replicas are stopped, let the removed daemons that cover for them cover their set."""
    index = index_of(spec)
    stopped = {*names, *state.manually_stopped}
    for name in index.in_file_order(
        {owner for owner, _ in state.deployment.old_instances} & {*names}
    ):
        others = index.in_file_order(index.siblings(name) - stopped)
        is_proven = any(
            trials.is_fit(state, each, daemons) and not find_pending(state, each).rollout
            for each in others
        )
        if others and not is_proven:
            old = find_old_instances(state, (name,))
            removed = tuple(each for each in old if strip_alias(each) != name)
            state = add_old_instances(state, others[0], removed)
    return state


def start_new_instances(
    spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons
) -> tuple[MasterState, Actions, Daemons]:
    """Rename the running instances of these daemons and start new ones.

    Returns:
        The new state, the actions and the updated daemon states.
    """
    if not names:
        return state, (), daemons
    state, actions = rename_old_instances(state, names, daemons)
    state, starts = start_order.start(state, index_of(spec).select(names))
    # Later code in the same step must see these daemons as starting.
    state = state.with_order(starting=state.order.starting | ({*names} - state.order.waiting))
    updated = {**daemons, **{name: Down(daemons[name].run) for name in names}}
    updated |= {make_alias(name, daemons[name].run): daemons[name] for name in names}
    return state, (*actions, *starts), updated


def replace(
    spec: MasterSpec, state: MasterState, names: Names, daemons: Daemons
) -> tuple[MasterState, Actions, Daemons]:
    """Replace the processes of active daemons, with an overlap where possible.

    Their dependents keep running. One that has become a job is only stopped, and then follows its
    schedule. Returns the same as `start_new_instances`.
    """
    overlapping = find_replaceable(spec, state, names, daemons)
    state, actions, daemons = start_new_instances(spec, state, overlapping, daemons)
    rest = {*names}.difference(overlapping)
    jobs = {each.name for each in index_of(spec).select(rest) if is_scheduled(each)}
    state, stops = stop_order.stop_and_start(spec, state, rest - jobs, TERMINATE, daemons)
    state, more = stop_order.stop(spec, state, jobs, TERMINATE, daemons)
    return state, (*actions, *stops, *more), daemons


def begin_trials(spec: MasterSpec, state: MasterState, names: Collection[str]) -> MasterState:
    """Put on trial those of these daemons whose next run is going to replace an old instance."""
    owners = {name for name, _ in state.deployment.old_instances}.intersection(names)
    return trials.begin(
        state, [each.name for each in index_of(spec).select(owners) if not is_scheduled(each)]
    )


def find_overlapping_jobs(state: MasterState, names: Names, daemons: Daemons) -> Names:
    """Return the running scheduled daemons that may start an additional concurrent run."""
    owners = [name for name, _ in state.deployment.old_instances]
    return tuple(
        name
        for name in names
        if not ((pending := find_pending(state, name)).stop or pending.start == "after-stop")
        and isinstance(daemons.get(name), Up)
        and owners.count(name) < MAX_CONCURRENT_RUNS - 1
    )


def find_old_instances(state: MasterState, names: Collection[str]) -> Names:
    """Return the aliases of the remaining old instances of these daemons."""
    return tuple(alias for name, alias in state.deployment.old_instances if name in names)


def stop_old_instances(
    spec: MasterSpec, state: MasterState, names: Collection[str], daemons: Daemons
) -> Result:
    """Stop the old instances of these daemons; the runs of scheduled daemons continue."""
    owners = {each.name for each in index_of(spec).select(names) if not is_scheduled(each)}
    aliases = {
        alias
        for name, alias in state.deployment.old_instances
        if name in owners and alias not in state.order.stopping
        if is_alias_of(alias, name) or not find_previous(state, name)  # surplus replicas stay
    }
    return stop_order.stop(spec, state, aliases, RETIRE, daemons)


def stop_with_dependents(
    spec: MasterSpec,
    state: MasterState,
    names: Names,
    mode: str,
    daemons: Daemons,
    *,
    spared: Names = (),
) -> Result:
    """Like `stop_order.stop_with_dependents`, including the old instances that serve for good.

    After a failed deployment, such an instance is the daemon. It stops with its requirements, and
    the daemon starts with the same settings when they are back.
    """
    stand_ins = {
        name: alias
        for name, alias in find_serving_old_instances(state, daemons).items()
        if needs_fallback(spec, state, alias, daemons) and name not in spared
    }
    if not stand_ins:
        return stop_order.stop_with_dependents(spec, state, names, mode, daemons, spared=spared)
    owners = tuple(name for name, alias in stand_ins.items() if alias in names)
    lost = with_dependents(spec, state, (*names, *owners), daemons, is_stop=True)
    aliases = [stand_ins[name] for name in lost if name in stand_ins]
    state = stop_order.enqueue(spec, state, {*aliases}.difference(names), TERMINATE, daemons)
    state, actions = stop_order.stop_with_dependents(
        spec, state, (*names, *owners), mode, daemons, spared=spared
    )
    for alias in aliases:
        state, more = fall_back(spec, state, alias, daemons)
        actions = (*actions, *more)
    return state, actions


def needs_fallback(spec: MasterSpec, state: MasterState, alias: str, daemons: Daemons) -> bool:
    """Return whether an old instance has exited while the new configuration does not work."""
    name = find_owner(state, alias)
    if name is None or alias not in state.deployment.pinned or alias in state.order.stopping:
        return False
    current = daemons.get(name)
    # A retry remains on trial only if its readiness cannot stem from the old instance.
    is_credible = name in trials.find_names(state)
    is_working = (
        isinstance(current, Up) and current.ready and (is_credible or not current.confirm_at)
    )
    is_refused = (
        (name, FAILED) in state.deployment.outcomes
        or is_set_aside(state, name, daemons)  # also for the failure of another daemon
        or _is_blocked_by_change(spec, state, name, daemons)
    )
    return is_refused and not is_working and name not in state.manually_stopped


def _is_blocked_by_change(
    spec: MasterSpec, state: MasterState, name: str, daemons: Daemons
) -> bool:
    """Return whether a daemon is blocked by a dependency that its old instance does not have."""
    if name not in state.order.blocked:
        return False
    pinned = state.with_deployment(pinned=state.deployment.pinned | {name})
    new, old = (find_unmet(spec, each, (name,), daemons).get(name) for each in (state, pinned))
    return new is not None and old is not None and new.lost != old.lost


def fall_back(spec: MasterSpec, state: MasterState, alias: str, daemons: Daemons) -> Result:
    """Restart a daemon with the configuration of its old instance, which exits."""
    name = find_owner(state, alias)
    assert name is not None, "only an old instance has a configuration to return to"
    state = state.with_deployment(pinned=state.deployment.pinned | {name})
    actions: Actions = ()
    if name in state.order.restarting:
        pass
    elif not is_stopped(state, name, daemons):
        state, actions = stop_order.stop_and_start(spec, state, (name,), TERMINATE, daemons)
    elif name not in state.order.waiting:
        state, actions = start_order.start(state, index_of(spec).select((name,)))
    return trials.end(state, (name,)), (RestoreOldInstance(name, alias), *actions)
