"""Ordering of daemons that take over an exclusive resource in a new configuration.

An exclusive resource is an address, a pidfile, a legion, or an identical command under another
name. The successor starts only after the predecessors that held the resource have exited.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping

    from lowsuper.core.model import DaemonSpec, MasterSpec

    Successions = tuple[tuple[tuple[str, ...], tuple[str, ...]], ...]

_ADDRESSES = ("tcp", "unix")  # readiness probes whose target is the daemon's own address


def find_successions(started: Mapping[str, DaemonSpec], after: MasterSpec) -> Successions:
    """Return (predecessors, successors) for each resource that moves between daemons.

    Args:
        started: The specification that each daemon was last started with, by name.
        after: The new configuration.
    """
    wanted = {daemon.name: daemon for daemon in after.daemons}
    gone = tuple(name for name in started if name not in wanted)
    leaving = {name: list_places(started[name]) for name in gone}
    coming = {}
    for name, daemon in wanted.items():
        before = started.get(name)
        if before is None:
            coming[name] = list_places(daemon)
        elif _read(before) != _read(daemon):
            had, has = list_places(before), list_places(daemon)
            leaving[name], coming[name] = had - has, has - had
    leavers = _invert(leaving)
    heirs = _invert(coming)
    found = [(leavers[place], names) for place, names in heirs.items() if place in leavers]
    # A new legion daemon may be replacing a removed daemon that ran here outside any legion.
    members = tuple(name for name in coming if wanted[name].legion and name not in started)
    if gone and members:
        found.append((gone, members))
    # A running smart daemon cannot overlap with its new instance, so it must exit first.
    found += [
        ((name,), (name,))
        for name, before in started.items()
        if before.pidfile is not None and name in wanted and wanted[name].overlap
    ]
    return tuple(dict.fromkeys(found))


def _invert(places: Mapping[str, Iterable[Hashable]]) -> dict[Hashable, tuple[str, ...]]:
    """Convert a mapping from daemons to resources into one from resources to daemons."""
    found: dict[Hashable, list[str]] = {}
    for name, each in places.items():
        for place in each:
            found.setdefault(place, []).append(name)
    return {place: tuple(names) for place, names in found.items()}


def _read(daemon: DaemonSpec) -> tuple[object, ...]:
    """Return the fields that determine a daemon's exclusive resources."""
    ready = None if daemon.ready is None else (daemon.ready.kind, daemon.ready.target)
    return (
        *(daemon.command.argv, daemon.chdir, daemon.root),
        *(daemon.listen, ready, daemon.pidfile, daemon.legion),
    )


def list_places(daemon: DaemonSpec) -> set[Hashable]:
    """Return the resources that no other daemon can use while this daemon is running."""
    places: set[Hashable] = {("command", daemon.command.argv, daemon.chdir, daemon.root)}
    for each in daemon.listen:
        places.add((each.endpoint.kind, each.endpoint.host, each.endpoint.port))
    if daemon.ready is not None and daemon.ready.kind in _ADDRESSES:
        places.add(("ready", daemon.ready.target))
    if daemon.pidfile is not None:
        places.add(("pidfile", daemon.pidfile))
    if daemon.legion is not None:
        places.add(("legion", daemon.legion))
    return places
