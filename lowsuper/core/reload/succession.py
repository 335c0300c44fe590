"""Ordering of daemons that take over an exclusive resource in a new configuration.

An exclusive resource is an address, a pidfile, a legion, or an identical command under another
name. The successor starts only after the predecessors that held the resource have exited.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

    Successions = tuple[tuple[tuple[str, ...], tuple[str, ...]], ...]

_ADDRESSES = ("tcp", "unix")  # readiness probes whose target is the daemon's own address


def find_successions(started: Mapping[str, DaemonSpec], after: MasterSpec) -> Successions:
    """Return (predecessors, successors) for each resource that moves between daemons.

    Args:
        started: The specification that each daemon was last started with, by name.
        after: The new configuration.
    """
    configured = {daemon.name: daemon for daemon in after.daemons}
    removed = tuple(name for name in started if name not in configured)
    released = {name: exclusive_resources(started[name]) for name in removed}
    acquired = {}
    for name, daemon in configured.items():
        before = started.get(name)
        if before is None:
            acquired[name] = exclusive_resources(daemon)
        elif _resource_fields(before) != _resource_fields(daemon):
            old, new = exclusive_resources(before), exclusive_resources(daemon)
            released[name], acquired[name] = old - new, new - old
    predecessors = _invert(released)
    successors = _invert(acquired)
    successions = [
        (predecessors[resource], names)
        for resource, names in successors.items()
        if resource in predecessors
    ]
    # A new legion daemon may be replacing a removed daemon that ran here outside any legion.
    members = tuple(name for name in acquired if configured[name].legion and name not in started)
    if removed and members:
        successions.append((removed, members))
    # A running smart daemon cannot overlap with its new instance, so it must exit first.
    successions += [
        ((name,), (name,))
        for name, before in started.items()
        if before.pidfile is not None and name in configured and configured[name].overlap
    ]
    return tuple(dict.fromkeys(successions))


def _invert(resources: Mapping[str, Iterable[Hashable]]) -> dict[Hashable, tuple[str, ...]]:
    """Convert a mapping from daemons to resources into one from resources to daemons."""
    owners: dict[Hashable, list[str]] = {}
    for name, each in resources.items():
        for resource in each:
            owners.setdefault(resource, []).append(name)
    return {resource: tuple(names) for resource, names in owners.items()}


def _resource_fields(daemon: DaemonSpec) -> tuple[object, ...]:
    """Return the fields that determine a daemon's exclusive resources."""
    ready = None if daemon.ready is None else (daemon.ready.kind, daemon.ready.target)
    return (
        *(daemon.command.argv, daemon.chdir, daemon.root),
        *(daemon.listen, ready, daemon.pidfile, daemon.legion),
    )


def exclusive_resources(daemon: DaemonSpec) -> set[Hashable]:
    """Return the resources that no other daemon can use while this daemon is running."""
    resources: set[Hashable] = {("command", daemon.command.argv, daemon.chdir, daemon.root)}
    for each in daemon.listen:
        resources.add((each.endpoint.kind, each.endpoint.host, each.endpoint.port))
    if daemon.ready is not None and daemon.ready.kind in _ADDRESSES:
        resources.add(("ready", daemon.ready.target))
    if daemon.pidfile is not None:
        resources.add(("pidfile", daemon.pidfile))
    if daemon.legion is not None:
        resources.add(("legion", daemon.legion))
    return resources
