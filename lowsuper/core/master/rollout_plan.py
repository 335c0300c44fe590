"""Which changes of an `apply` wait for their turn in a rollout, and which take effect at once."""

from __future__ import annotations

from lowsuper.core.daemon import Down
from lowsuper.core.master import overlap, rollout, trials
from lowsuper.core.master.conditions import is_broken, is_serving
from lowsuper.core.master.dependencies import Availability
from lowsuper.core.master.index import index_of
from lowsuper.core.master.pending import find_pending, find_predecessors, is_stopped, select_enabled
from lowsuper.core.spec.model import is_scheduled, starts_with_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from lowsuper.core.events import ConfigApplied
    from lowsuper.core.master.states import Daemons, MasterState, Names, NameSet
    from lowsuper.core.spec.model import MasterSpec


def plan(
    spec: MasterSpec, state: MasterState, event: ConfigApplied, daemons: Daemons
) -> tuple[MasterState, ConfigApplied]:
    """Queue the rollouts for an apply; return the event with the changes that remain."""
    state, event = _end_overlaps(spec, *_take_back(spec, state, event))
    event = _keep_replacements(spec, state, event)
    index = index_of(spec)
    adjusted = frozenset(index.set_of.keys() & event.updated_in_place) - index.oneshots
    changed = adjusted.union(event.changed)
    # A restart that is already queued must still take place.
    queued = {name for each in state.deployment.rollouts for name in each.queue}
    adjusted -= queued - state.deployment.adjusted
    state = _release_matching(spec, state, event, changed, daemons)
    state = state.with_deployment(adjusted=adjusted)
    outgoing = _find_outgoing(spec, state, event, changed, daemons)
    handled = set[str]()
    for group in _find_groups(spec, state, event, changed | outgoing.keys(), daemons):
        names = _select_active(spec, state, group, daemons)
        queue, fresh = _divide(state, names, changed, frozenset(event.added), daemons)
        if queue:
            state = rollout.enqueue(state, queue, names)
            state = state.with_deployment(pinned=state.deployment.pinned | (changed & {*queue}))
            state = trials.begin(trials.clear_results(state, names), fresh)
        handled.update(queue)
        if old := next((outgoing[name] for name in names if name in outgoing), ()):
            state = state if queue else trials.begin(state, fresh or names)
            state = overlap.add_old_instances(state, (*queue, *fresh, *names)[0], old)
            handled.update(old)
    retained = _find_retained(spec, state, event, daemons)
    state = state.with_deployment(retained=retained)
    handled.update(name for _, name in retained)
    rest = tuple(name for name in event.changed if name not in handled)
    removed = tuple(name for name in event.removed if name not in handled)
    state = rollout.dequeue(trials.clear_results(state, rest), rest)
    return state, event.replace(changed=rest, removed=removed)


def _take_back(
    spec: MasterSpec, state: MasterState, event: ConfigApplied
) -> tuple[MasterState, ConfigApplied]:
    """Treat removed daemons that still serve, and are configured again, as if they had stayed."""
    configured, pairs = index_of(spec).by_name, state.deployment.old_instances
    lingering = (name for _, name in (*pairs, *state.deployment.retained))
    back = {name for name in lingering if name in configured and trials.is_settled(state, name)}
    state = state.with_deployment(old_instances=tuple(x for x in pairs if x[1] not in configured))
    return state, event.replace(
        added=tuple(name for name in event.added if name not in back),
        changed=(*event.changed, *sorted(back.difference(event.returning))),
    )


def _end_overlaps(
    spec: MasterSpec, state: MasterState, event: ConfigApplied
) -> tuple[MasterState, ConfigApplied]:
    """Stop the old instances of daemons that may now be unable to start beside them."""
    exclusive = {
        each.name
        for each in index_of(spec).select(event.changed)
        if not (each.overlap or each.listen or each.replica or is_scheduled(each))
    }
    pairs = [pair for pair in state.deployment.old_instances if pair[0] in exclusive]
    successions = (*state.order.successions, *(((old,), (name,)) for name, old in pairs))
    removed = (*event.removed, *(old for _, old in pairs))
    return state.with_order(successions=successions), event.replace(removed=removed)


def _keep_replacements(spec: MasterSpec, state: MasterState, event: ConfigApplied) -> ConfigApplied:
    """Let the removed daemons that an earlier apply has left serving keep their successors."""
    index = index_of(spec)
    removed = {*event.removed}.difference(*(names for names, _ in event.replacements))
    earlier = (
        ((old,), index.in_file_order(index.siblings(name)))
        for name, old in state.deployment.old_instances
        if old in removed and name in index.by_name
    )
    return event.replace(replacements=(*event.replacements, *earlier))


def _release_matching(
    spec: MasterSpec, state: MasterState, event: ConfigApplied, changed: NameSet, daemons: Daemons
) -> MasterState:
    """Withdraw the removed daemons, and the pinned ones that match the file again."""
    aliases = {alias for name, alias in state.deployment.old_instances if name in changed}

    def awaits_start(name: str) -> bool:
        pending = find_pending(state, name)
        return (
            pending.rollout == "queued" and not pending.start and is_stopped(state, name, daemons)
        )

    matching = {n for n in state.deployment.pinned - changed - aliases if not awaits_start(n)}
    state = rollout.withdraw(state, matching.union(event.removed))
    state = overlap.begin_trials(spec, state, matching)  # an old instance must still be retired
    return state.with_deployment(
        pinned=state.deployment.pinned & aliases, new_dependencies=frozenset(event.new_dependencies)
    )


def _find_outgoing(
    spec: MasterSpec, state: MasterState, event: ConfigApplied, changed: NameSet, daemons: Daemons
) -> dict[str, Names]:
    """Map daemons to the removed processes that keep serving until the former pass a trial."""
    predecessors = find_predecessors(state)
    unproven = changed.union(event.added, state.deployment.unproven)
    outgoing: dict[str, Names] = {}
    for removed, successors in event.replacements:
        serving = tuple(
            name
            for name in (*removed, *overlap.find_old_instances(state, removed))
            if is_serving(daemons.get(name))
            and trials.is_settled(state, name)
            and name not in predecessors
        )
        names = _select_active(spec, state, successors, daemons)
        is_proven = any(n not in unproven and trials.is_fit(state, n, daemons) for n in names)
        if serving and names and not is_proven:
            merged = dict.fromkeys((*outgoing.get(names[0], ()), *serving))
            outgoing |= dict.fromkeys(names, tuple(merged))
    return outgoing


def _find_retained(
    spec: MasterSpec, state: MasterState, event: ConfigApplied, daemons: Daemons
) -> frozenset[tuple[str, str]]:
    """Return each daemon that may stay behind, with each removed daemon that it has required."""
    specs, predecessors = index_of(spec).by_name, find_predecessors(state)
    removed: dict[str, list[str]] = {}  # by node
    for name in event.removed:
        if is_serving(daemons.get(name)) and name not in predecessors:
            for node in (name, name.rpartition("-")[0]) if name[-1].isdecimal() else (name,):
                removed.setdefault(node, []).append(name)
    return frozenset(
        (name, dependency)
        for name, node in event.dropped_requirements
        if name in state.deployment.pinned or specs[name].overlap
        for dependency in removed.get(node, ())
    )


def _find_groups(
    spec: MasterSpec, state: MasterState, event: ConfigApplied, affected: NameSet, daemons: Daemons
) -> Iterator[NameSet]:
    """Yield the affected replica sets, and the single daemons that must not be stopped yet."""
    index, nodes = index_of(spec), Availability(spec, state, daemons)
    for members in index.sets.values():
        if not (members.isdisjoint(affected) or members <= index.oneshots):
            yield members
    doubtful = index.oneshots.intersection(event.changed).union(event.added)
    successors = {name for _, names in event.replacements for name in names}
    followers = _find_followers(spec, affected, event.added)
    for daemon in index.select(affected - index.set_of.keys() - index.oneshots):
        cohort = index.cohort_of.get(daemon.name)
        # Without an overlap, it would be down for good if a new dependency or a migration failed.
        is_at_risk = (
            cohort is not None
            and not daemon.overlap
            and any(
                index.members(node) <= doubtful or not nodes.is_available(node)
                for node in cohort.requires
            )
        )
        can_wait = is_serving(daemons.get(daemon.name)) and trials.is_settled(state, daemon.name)
        if (can_wait and (is_at_risk or daemon.name in followers)) or daemon.name in successors:
            yield frozenset((daemon.name,))


def _find_followers(spec: MasterSpec, affected: NameSet, added: Names) -> set[str]:
    """Return the affected daemons that require one which may stay on the previous release."""
    index, followers = index_of(spec), set[str]()
    changed = index.select(affected.difference(added, index.oneshots))
    todo = [each.name for each in changed if each.replica or each.overlap]
    seen = set[str]()
    for name in todo:
        for node in {*index.nodes_of(name)} - seen:
            seen.add(node)
            cohorts = (each for each in index.dependents(node) if node in each.requires)
            names = {n for each in cohorts for n in each.names & affected} - index.oneshots
            followers |= names
            todo += names
    return followers


def _select_active(
    spec: MasterSpec, state: MasterState, names: Iterable[str], daemons: Daemons
) -> Names:
    """Return the daemons that should be running and can wait for their turn, in file order."""
    # A daemon that holds a resource for another must stop now, or the two could deadlock.
    candidates = index_of(spec).select({*names} - find_predecessors(state))
    return tuple(
        each.name
        for each in select_enabled(state, candidates)
        if starts_with_master(each) or not is_stopped(state, each.name, daemons)
    )


def _divide(
    state: MasterState, names: Names, changed: NameSet, added: NameSet, daemons: Daemons
) -> tuple[Names, Names]:
    """Return the daemons that need replacing, and those whose next run is a new one anyway."""
    deployment, on_trial = state.deployment, trials.find_names(state)
    queue, fresh = [], []
    for name in names:
        current = daemons.get(name, Down())
        is_replaced = name in on_trial and find_pending(state, name).start not in ("", "starting")
        is_unproven = name in deployment.failed or name in deployment.unconfirmed
        if name in added or is_replaced or current == Down():
            fresh.append(name)
        elif name in changed or is_broken(current) or is_unproven:
            queue.append(name)
    return tuple(queue), tuple(fresh)
