"""Replica sets: the daemons NAME-1 to NAME-N that `replicas = N` creates.

A dependency on NAME is stored as a dependency on each replica, and NAME is recorded in
`DaemonSpec.replica_sets`. No specification contains N, so scaling changes no existing replica.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.model import DaemonSpec

DEPENDENCY_FIELDS = ("requires", "wants", "after")


def replica_set_of(spec: DaemonSpec) -> str:
    """Return NAME for the replica NAME-N, or "" for any other daemon."""
    return spec.name.rpartition("-")[0] if spec.replica else ""


def as_configured(spec: DaemonSpec, dependency: str) -> str:
    """Return the name under which a daemon's configuration lists one of its dependencies."""
    name, _, number = dependency.rpartition("-")
    return name if name in spec.replica_sets and number.isdecimal() else dependency


def follow_scaling(before: DaemonSpec, after: DaemonSpec) -> DaemonSpec:
    """Return `before`, with the dependencies of `after` if only replica counts differ."""
    if _configured_dependencies(before) != _configured_dependencies(after):
        return before
    fields = (*DEPENDENCY_FIELDS, "replica_sets")
    updated = before.replace(**{field: getattr(after, field) for field in fields})
    return before if updated == before else updated


def _configured_dependencies(spec: DaemonSpec) -> list[set[str]]:
    return [
        {as_configured(spec, name) for name in getattr(spec, field)} for field in DEPENDENCY_FIELDS
    ]
