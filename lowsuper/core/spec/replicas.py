"""Replica sets: the daemons NAME-1 to NAME-N that `replicas = N` creates.

A dependency on a set is stored as NAME. No specification contains N, so scaling changes neither an
existing replica nor a dependent.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

lazy from lowsuper.core.spec.model import DaemonSpec


def replica_set_of(spec: DaemonSpec) -> str:
    """Return NAME for the replica NAME-N, or "" for any other daemon."""
    return spec.name.rpartition("-")[0] if spec.replica else ""


def find_members(daemons: Iterable[DaemonSpec]) -> dict[str, list[str]]:
    """Return the replicas of each set, in file order."""
    members: dict[str, list[str]] = {}
    for daemon in daemons:
        if daemon.replica:
            members.setdefault(replica_set_of(daemon), []).append(daemon.name)
    return members


def is_surplus(daemon: DaemonSpec, configured: Container[str]) -> bool:
    """Return whether a removed daemon is a replica of a set that was only scaled down."""
    group = replica_set_of(daemon)
    return bool(group) and (group in configured or f"{group}-1" in configured)
