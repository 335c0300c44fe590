"""The plan of `apply`: how each daemon is replaced, and what it waits for.

The numbers refer to the rules under DEPLOYMENTS in lowsuper-startup(5). `diff` shows the plan, and
`apply` carries it out. A daemon without a `Change` is left untouched (1).
"""

from __future__ import annotations

from lowsuper.core.daemon import Down
from lowsuper.core.master import trials
from lowsuper.core.master.conditions import has_finished, is_broken, is_inactive, is_serving
from lowsuper.core.master.dependencies import Availability, with_dependencies
from lowsuper.core.master.pending import changes_of, find_pending, select_autostart
from lowsuper.core.reload import succession
from lowsuper.core.reload.changes import (
    ADD,
    BESIDE,
    IN_PLACE,
    ONE_BY_ONE,
    REMOVE,
    START,
    STOP_FIRST,
    Change,
    find_old_instances,
)
from lowsuper.core.reload.succession import find_writable_mounts, runs_concurrently, section_of
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import HEALTH_FIELDS, generation_of, is_alias, is_scheduled

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.core.master.states import Daemons, MasterState, Names
    from lowsuper.core.reload.changes import ConfigDiff, Method
    from lowsuper.core.reload.succession import Resolver
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def make_plan(  # noqa: PLR0917
    diff: ConfigDiff,
    before: MasterSpec,
    started: Mapping[str, DaemonSpec],
    after: MasterSpec,
    state: MasterState,
    daemons: Daemons,
    resolve: Resolver,
) -> ConfigDiff:
    """Add the plan to the result of `changes.compare(before, started, after)`."""
    planner = _Planner(before, started, after, state, daemons)
    planner.select_changed(diff)
    planner.select_removed(diff.removed)
    planner.find_exchanges()
    planner.order_resources(resolve)
    planner.order_stop_first()
    planner.complete(diff)
    return diff.replace(
        plan=tuple(planner.changes.values()),
        successions=tuple(planner.waits),
        untouched=tuple(each.name for each in after.daemons if each.name not in planner.changes),
    )


def has_auto_revert(daemon: DaemonSpec, spec: MasterSpec) -> bool:
    """Return whether `auto_revert` is set for a daemon, by its key or by the option."""
    return spec.auto_revert if daemon.auto_revert is None else daemon.auto_revert


def can_revert(daemon: DaemonSpec, spec: MasterSpec) -> bool:
    """Return whether `auto_revert` is in effect for a daemon (10)."""
    return has_auto_revert(daemon, spec) and not daemon.stop_first and _is_reversible(daemon)


def _is_reversible(daemon: DaemonSpec) -> bool:
    has_volume = (daemon.image or daemon.root) and find_writable_mounts(daemon)
    return daemon.kind == "simple" and not (daemon.pidfile or daemon.legion or has_volume)


def _is_exchangeable(daemon: DaemonSpec) -> bool:
    return daemon.kind == "simple" and daemon.legion is None


def _must_make_room(old: DaemonSpec, new: DaemonSpec) -> bool:
    """Return whether a removed dependency stops before its substitute starts (8).

    `succession.find_successions` covers an equal address or command.
    """
    has_equal_probe = old.ready is not None and old.ready.kind == "exec" and old.ready == new.ready
    return has_equal_probe or bool(find_writable_mounts(old) or find_writable_mounts(new))


class _Planner:
    """Builds a plan in steps, each of which refines `changes` and adds to `waits`."""

    def __init__(
        self,
        before: MasterSpec,
        started: Mapping[str, DaemonSpec],
        after: MasterSpec,
        state: MasterState,
        daemons: Daemons,
    ) -> None:
        self._started, self._after, self._state, self._daemons = started, after, state, daemons
        self._index, self._generation = index_of(after), generation_of(before)
        self._earlier = changes_of(state)
        # The last settings of each daemon that are known to have worked.
        self._old = {
            **started,
            **{name: specs[0] for name, specs in find_old_instances(started).items()},
            **{name: each.previous for name, each in self._earlier.items() if each.previous},
        }
        self.changes: dict[str, Change] = {}
        self.waits: list[tuple[Names, Names]] = []  # (must exit first, then start)

    def _is_serving(self, name: str) -> bool:
        return is_serving(self._daemons.get(name)) and trials.is_settled(self._state, name)

    def _needs_start(self, name: str) -> bool:
        """Return whether a daemon has failed or is stopped, and no start is pending."""
        current = self._daemons.get(name, Down())
        is_down = type(current) is Down or (is_broken(current) and not has_finished(current))
        return is_down and not find_pending(self._state, name).start

    def _update(self, name: str, **fields: object) -> None:
        self.changes[name] = self.changes[name].replace(**fields)

    def _restart(self, name: str) -> None:
        """Plan a new process for a configured daemon (4)."""
        daemon = self._index.by_name[name]
        method: Method = STOP_FIRST
        if is_inactive(self._daemons.get(name)):
            method = START
        elif daemon.overlap and runs_concurrently(daemon) and not self._started[name].pidfile:
            method = BESIDE
        elif daemon.replica and runs_concurrently(daemon):
            method = ONE_BY_ONE
        self.changes[name] = Change(name, method)

    def select_changed(self, diff: ConfigDiff) -> None:
        """Decide which of the added and changed daemons need a new process (2)."""
        in_place, added = frozenset(diff.updated_in_place), frozenset(diff.added)
        for name in (*diff.added, *(name for name, _ in diff.changed)):
            is_active = not is_inactive(self._daemons.get(name))
            if name in added and not (is_active and trials.is_settled(self._state, name)):
                self.changes[name] = Change(name, ADD)
            elif name in in_place and (
                is_scheduled(self._index.by_name[name]) or not self._needs_start(name)
            ):
                self.changes[name] = Change(name, IN_PLACE)
            else:
                self._restart(name)

    def select_removed(self, removed: Names) -> None:
        """Find the successors of the removed daemons and of their old instances (7)."""
        index, owners = self._index, {}
        self.changes |= {name: Change(name, REMOVE) for name in removed}
        for owner, old in self._state.deployment.old_instances:
            daemon, change = index.by_name.get(owner), self.changes.get(owner)
            if old in index.by_name:
                continue
            if daemon is None:
                self.changes[old] = Change(old, REMOVE)
            elif runs_concurrently(daemon):
                owners[old] = index.in_file_order(index.siblings(owner))
            elif change and change.method != IN_PLACE and not is_scheduled(daemon):
                self.changes[old] = Change(old, REMOVE)
                self.waits.append(((old,), (owner,)))
        names = [name for name, each in self.changes.items() if each.method == REMOVE]
        found = owners | succession.find_successors(self._started, self._after, names)
        for name in found.keys() & names:
            self._update(name, successors=found[name])

    def find_exchanges(self) -> None:
        """Find the dependents of the removed daemons, and what they require instead (7, 8)."""
        dependents: dict[str, list[str]] = {}  # by the node that they no longer require
        for daemon in self._index.select(self.changes.keys() & self._old.keys()):
            for node in {*self._old[daemon.name].requires}.difference(daemon.requires):
                dependents.setdefault(node, []).append(daemon.name)
        for name in [name for name, each in self.changes.items() if each.method == REMOVE]:
            old, earlier = self._started[name], self._earlier.get(name, Change(name, REMOVE))
            users = (*dependents.get(section_of(old), ()), *dependents.get(name, ()))
            self._update(name, dependents=tuple(dict.fromkeys(users)))
            if self.changes[name].successors or not _is_exchangeable(old) or is_alias(old):
                continue
            candidates = self._find_unproven_requirements(users) if self._is_serving(name) else ()
            new = select_autostart(
                self._state, self._index.select((*candidates, *earlier.substitutes))
            )
            # With the same pidfile, the process is adopted under its new name.
            if not any(old.pidfile and each.pidfile == old.pidfile for each in new):
                self._exchange(old, [each for each in new if _is_exchangeable(each)])
        for name, earlier in self._earlier.items():  # the exchange is being taken back
            if earlier.substitutes and name in self._index.by_name:
                gone = tuple(n for n in earlier.substitutes if n not in self._index.by_name)
                self.waits += [(gone, (name,))] if self.changes[name].method == ADD else []

    def _find_unproven_requirements(self, names: Names) -> list[str]:
        """Return the daemons that these newly require, unless they are known to work."""
        index, unproven = self._index, self._state.deployment.unproven
        gained = {
            node
            for name in names
            for node in index.by_name[name].requires
            if node not in self._old[name].requires
        }
        return [
            name
            for members in map(index.members, gained)
            if not any(self._is_serving(n) and n not in unproven for n in members)
            for name in members
        ]

    def _exchange(self, old: DaemonSpec, substitutes: list[DaemonSpec]) -> None:
        for new in substitutes:
            if new.name not in self.changes and self._needs_start(new.name):
                self._restart(new.name)
            if new.name in self.changes and self.changes[new.name].method != IN_PLACE:
                self._update(new.name, has_trial=True)
        if not runs_concurrently(old):
            self._update(old.name, substitutes=tuple(each.name for each in substitutes))
            if blocked := tuple(x.name for x in substitutes if _must_make_room(old, x)):
                self.waits.append(((old.name,), blocked))

    def order_resources(self, resolve: Resolver) -> None:
        """Let each daemon wait for the exit of those whose resources it takes over (6)."""
        removed = {name: each for name, each in self.changes.items() if each.method == REMOVE}
        fresh = {n for n, x in self.changes.items() if x.method == ADD or x.has_trial}
        holders = {
            name: each
            for name, each in self._started.items()
            if name in removed or not (name in fresh or is_alias(each))
        }
        serving = {n: x.successors for n, x in removed.items() if x.successors or x.dependents}
        self.waits += succession.find_successions(holders, self._after, resolve, serving)
        for name in [name for name, each in removed.items() if each.substitutes]:
            heirs = self._index.select(n for old, new in self.waits if name in old for n in new)
            if any(succession.have_common_files(self._started[name], x, resolve) for x in heirs):
                self._update(name, substitutes=())  # its data may have been converted

    def order_stop_first(self) -> None:
        """Let what a `stop_first` daemon requires wait for the exit of its old processes (9)."""
        sections: dict[str, list[str]] = {}
        for daemon in self._after.daemons:
            if daemon.stop_first and not is_scheduled(daemon):
                sections.setdefault(section_of(daemon), []).append(daemon.name)
        for names in sections.values():
            if not (first := self._find_prerequisites(names)):
                continue
            for name in names:
                is_kept = name not in self.changes or self.changes[name].method == IN_PLACE
                if is_kept and not is_inactive(self._daemons.get(name)):
                    self._restart(name)
            old = [*names, *(n for before, new in self.waits if names[0] in new for n in before)]
            old += (name for name, each in self.changes.items() if names[0] in each.successors)
            for owner, alias in self._state.deployment.old_instances:
                if owner in names and alias not in self._index.by_name:
                    self.changes[alias] = Change(alias, REMOVE)
                    old.append(alias)
            self.waits.append((tuple(n for n in dict.fromkeys(old) if n not in first), first))

    def _find_prerequisites(self, names: list[str]) -> Names:
        """Return the dependencies whose start has to wait until a `stop_first` daemon has exited.

        A change to the daemon also repeats a migration that has failed, since it lacked the lock.
        """
        required = with_dependencies(self._after, names)
        upstream = self._index.in_file_order({*required}.difference(names))
        changes = [self.changes[name] for name in names if name in self.changes]
        oneshots = self._index.oneshots.intersection(upstream)
        unfinished = [n for n in oneshots if changes and not has_finished(self._daemons.get(n))]
        for name in self._index.in_file_order(unfinished):
            if name not in self.changes and self._needs_start(name):
                self._restart(name)
        started = {n for n in upstream if n in self.changes and self.changes[n].method != IN_PLACE}
        is_new = any(x.method != IN_PLACE or self._find_gained(x.name) for x in changes)
        first = self._index.in_file_order(started.union(unfinished))
        return first if is_new or oneshots.intersection(first) else ()

    def _find_gained(self, name: str) -> Names:
        old, new = self._old.get(name), self._index.by_name[name]
        if old is None:
            return ()
        known = (*old.wants, *old.after, *old.requires)
        soft = (node for node in (*new.wants, *new.after) if node not in known)
        return (*(node for node in new.requires if node not in old.requires), *soft)

    def complete(self, diff: ConfigDiff) -> None:
        """Decide which daemons get a trial (5, 10), and which wait for their dependencies (3)."""
        index, fields = self._index, dict(diff.changed)
        leaving = {name for before, after in self.waits if after for name in before}
        for daemon in index.select(self.changes):
            name, change = daemon.name, self.changes[daemon.name]
            change = self.changes[name] = change.replace(gained=self._find_gained(name))
            if change.method == ADD:
                continue
            if name in leaving:
                is_active = not is_inactive(self._daemons.get(name))
                self._update(name, method=STOP_FIRST if is_active else START)
            elif change.method != IN_PLACE or not {*fields.get(name, ())}.isdisjoint(HEALTH_FIELDS):
                self._add_trial(daemon, change)
        self._add_awaited(leaving)

    def _add_trial(self, daemon: DaemonSpec, change: Change) -> None:
        name, old = daemon.name, self._old[daemon.name]
        reverts = can_revert(daemon, self._after) and _is_reversible(old)
        is_rolled = runs_concurrently(daemon) and (bool(daemon.replica) or change.method == BESIDE)
        self._update(name, has_trial=change.has_trial or reverts or is_rolled)
        # A daemon that was not working before has nothing to return to.
        if reverts and (self._is_serving(name) or daemon.replica or old is not self._started[name]):
            self._update(name, previous=old.replace(generation=old.generation or self._generation))

    def _add_awaited(self, leaving: set[str]) -> None:
        """Let serving daemons wait for the dependencies that may fail or stay as they are."""
        index, nodes = self._index, Availability(self._after, self._state, self._daemons)
        waiting = {
            name
            for name in self.changes.keys() & index.cohort_of.keys() - leaving - index.oneshots
            if self._is_serving(name)
        }
        names = trials.find_names(self._state).union(filter(self._is_doubtful, self.changes))
        doubtful = {node for name in names for node in index.nodes_of(name)}
        required = {node for name in waiting for node in index.cohort_of[name].requires}
        doubtful.update(node for node in required if not nodes.is_available(node))
        todo = [*doubtful]
        for node in todo:  # grows, since a daemon that waits may stay as it is
            cohorts = (each for each in index.dependents(node) if node in each.requires)
            for name in (name for each in cohorts for name in each.names & waiting):
                change = self.changes[name]
                if change.method != IN_PLACE or node in change.gained:
                    self._update(name, awaited=tuple(sorted((*change.awaited, node))))
                    todo += {*index.nodes_of(name)} - doubtful
                    doubtful.update(index.nodes_of(name))

    def _is_doubtful(self, name: str) -> bool:
        """Return whether a dependency has to prove itself before its dependents are replaced."""
        change = self.changes[name]
        if name in self._index.oneshots:
            return change.method != IN_PLACE
        is_first = self._index.siblings(name).isdisjoint(self._started)
        return change.has_trial or (change.method == ADD and is_first)
