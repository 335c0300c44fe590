"""Lookup tables that keep the cost of an event independent of the number of daemons.

A node of the dependency graph is a daemon or a replica set. Edges lead from cohorts to nodes, so
their number does not grow with the number of replicas at either end.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from lowsuper.core.spec.model import MANUAL, is_connector
from lowsuper.core.spec.replicas import find_members
lazy from lowsuper.core.base import wildcards
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import Endpoint

type Names = tuple[str, ...]
type NameSet = frozenset[str]


class Cohort:
    """Daemons that have the same dependencies, such as the replicas of a set."""

    __slots__ = ("after", "names", "nodes", "requires", "wants")

    def __init__(self, requires: Names, wants: Names, after: Names) -> None:
        self.requires = requires
        self.wants = wants
        self.after = after
        self.nodes = (*requires, *wants, *after)
        self.names: set[str] = set()


class DaemonIndex:
    """Read-only facts about the daemons of one configuration; see `index_of`."""

    def __init__(self, daemons: tuple[DaemonSpec, ...]) -> None:
        self.daemons = daemons
        self.by_name = {each.name: each for each in daemons}
        self._positions = {name: position for position, name in enumerate(self.by_name)}
        self.has_overlap = any(each.overlap for each in daemons)
        self.has_devices = any(each.devices for each in daemons)
        self.oneshots = frozenset(each.name for each in daemons if each.kind == "oneshot")
        self.manual_services = tuple(
            each.name for each in daemons if each.start == MANUAL and each.kind != "oneshot"
        )
        self._by_socket: dict[Endpoint, list[str]] = {}
        for each in daemons:
            for socket in each.listen:
                self._by_socket.setdefault(socket.endpoint.replace(text=""), []).append(each.name)
        self._replicas = find_members(daemons)
        self.sets = {name: frozenset(names) for name, names in self._replicas.items()}
        self.set_of = {name: node for node, names in self.sets.items() for name in names}
        self.cohort_of: dict[str, Cohort] = {}  # of the daemons that depend on daemons or devices
        self._dependents: dict[str, list[Cohort]] = {}  # by node
        cohorts: dict[tuple[Names, ...], Cohort] = {}
        for each in daemons:
            if each.requires or each.wants or each.after:
                key = each.requires, each.wants, each.after
                cohort = cohorts.get(key) or cohorts.setdefault(key, self._add_cohort(key))
                cohort.names.add(each.name)
                self.cohort_of[each.name] = cohort
        self.has_order = bool(self._dependents)

    @cached_property
    def connectors(self) -> NameSet:
        """The generated daemons of the private networks."""
        return frozenset(each.name for each in self.daemons if is_connector(each))

    @cached_property
    def by_directory_name(self) -> dict[str, list[DaemonSpec]]:
        """The daemons whose `chdir` is on the host, by its last component."""
        found: dict[str, list[DaemonSpec]] = {}
        for each in self.daemons:
            if each.chdir is not None and each.root is None:
                found.setdefault(each.chdir.rstrip("/").rpartition("/")[2], []).append(each)
        return found

    def _add_cohort(self, dependencies: tuple[Names, ...]) -> Cohort:
        """Add the edges to these dependencies, except for mounts and links."""
        cohort = Cohort(
            *(tuple(node for node in nodes if self.has_node(node)) for nodes in dependencies)
        )
        for node in dict.fromkeys(cohort.nodes):
            self._dependents.setdefault(node, []).append(cohort)
        return cohort

    def in_file_order(self, names: Iterable[str]) -> Names:
        """Sort names, omitting duplicates and those that are not configured."""
        return tuple(sorted(self._positions.keys() & names, key=self._positions.__getitem__))

    def select(self, names: Iterable[str]) -> list[DaemonSpec]:
        """Return the configured daemons among `names`, in file order."""
        return [self.by_name[name] for name in self.in_file_order(names)]

    def find_named(self, name: str) -> list[DaemonSpec]:
        """Return the daemon with this name, or else the members of such a group or replica set."""
        if name in self.by_name:
            return [self.by_name[name]]
        return [each for each in self.daemons if name in each.groups]

    def find_matching(self, name: str) -> list[DaemonSpec]:
        """Like `find_named`, but also accept a pattern."""
        matching = (each for each in self.daemons if wildcards.matches(name, each.name))
        return self.find_named(name) or list(matching)

    def has_node(self, node: str) -> bool:
        """Return whether a dependency names a configured daemon or replica set."""
        return node in self.by_name or node in self.sets

    def members(self, node: str) -> NameSet:
        """Return the daemons that a node stands for."""
        return self.sets.get(node) or frozenset((node,))

    def expand(self, nodes: Iterable[str]) -> Names:
        """Replace each replica set in a list of dependencies by its replicas."""
        return tuple(name for node in nodes for name in self._replicas.get(node, (node,)))

    def siblings(self, name: str) -> NameSet:
        """Return a daemon and the other replicas of its set."""
        return self.members(self.set_of.get(name, name))

    def socket_users(self, endpoint: Endpoint) -> list[str]:
        """Return the daemons that have an address in `listen`."""
        return self._by_socket[endpoint.replace(text="")]

    def nodes_of(self, name: str) -> Names:
        """Return the nodes under which other daemons can depend on a daemon."""
        return (name, self.set_of[name]) if name in self.set_of else (name,)

    def list_dependencies(self) -> list[DaemonSpec]:
        """Return the daemons on which any other depends."""
        return self.select(self.expand(self._dependents))

    def dependents(self, node: str) -> Iterable[Cohort]:
        """Return the cohorts that list a node in `requires`, `wants` or `after`."""
        return self._dependents.get(node, ())


_latest: DaemonIndex | None = None


def index_of(spec: MasterSpec) -> DaemonIndex:
    """Return the index of a configuration, reusing the previous result if possible.

    The cache compares identities, because hashing a configuration would visit every daemon.
    """
    global _latest  # noqa: PLW0603
    if _latest is None or _latest.daemons is not spec.daemons:
        _latest = DaemonIndex(spec.daemons)
    return _latest
