"""Lookup tables that keep the cost of an event independent of the number of daemons."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec


class DaemonIndex:
    """Read-only facts about the daemons of one configuration; see `index_of`."""

    def __init__(self, daemons: tuple[DaemonSpec, ...]) -> None:
        self.daemons = daemons
        self.by_name = {each.name: each for each in daemons}
        self._positions = {name: position for position, name in enumerate(self.by_name)}
        self.has_overlap = any(each.overlap for each in daemons)
        self.has_replica_sets = any(each.replica_sets for each in daemons)
        self.oneshots = frozenset(each.name for each in daemons if each.kind == "oneshot")
        self.dependents = [each for each in daemons if each.requires]
        self.required: set[str] = set().union(*{each.requires for each in self.dependents})
        self.required.intersection_update(self.by_name)  # omit mounts and links
        self.has_devices = any(each.devices for each in daemons)

    def in_file_order(self, names: Iterable[str]) -> tuple[str, ...]:
        """Sort names, omitting duplicates and those that are not configured."""
        known = {name for name in names if name in self._positions}
        return tuple(sorted(known, key=self._positions.__getitem__))

    def select(self, names: Iterable[str]) -> list[DaemonSpec]:
        """Return the configured daemons among `names`, in file order."""
        return [self.by_name[name] for name in self.in_file_order(names)]


_latest: DaemonIndex | None = None


def index_of(spec: MasterSpec) -> DaemonIndex:
    """Return the index of a configuration, reusing the previous result if possible.

    The cache compares identities, because hashing a configuration would visit every daemon.
    """
    global _latest  # noqa: PLW0603
    if _latest is None or _latest.daemons is not spec.daemons:
        _latest = DaemonIndex(spec.daemons)
    return _latest
