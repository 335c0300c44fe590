"""Ordering of daemons that take over an exclusive resource in a new configuration.

An exclusive resource is an address, a pidfile, a legion, a container's writable mount, or an
identical command under another name. The successor starts only after the predecessors that held
the resource have exited. A resource is shareable only if a configuration shows that two processes
use it at once; see `_find_shared`.
"""

from __future__ import annotations

from lowsuper.core.spec.model import is_alias, is_scheduled
from lowsuper.core.spec.replicas import find_members, replica_set_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.core.spec.values import Endpoint

    Successions = tuple[tuple[tuple[str, ...], tuple[str, ...]], ...]
    Shared = Mapping[str, set[Hashable]]  # see `_find_shared`

_ADDRESSES = ("tcp", "unix", "http")  # readiness probes whose target is the daemon's own address


def find_successions(
    started: Mapping[str, DaemonSpec], after: MasterSpec, resolve: Callable[[str], str]
) -> Successions:
    """Return (predecessors, successors) for each resource that moves between daemons.

    Args:
        started: The specification that each daemon was last started with, by name.
        after: The new configuration.
        resolve: Returns an absolute path without symbolic links.
    """
    configured = {daemon.name: daemon for daemon in after.daemons}
    removed = tuple(name for name in started if name not in configured)
    released = {name: exclusive_resources(started[name]) for name in removed}
    shared = _find_shared(started.values())
    replaced: set[str] = set()
    shared_later = _find_shared(after.daemons) if removed else {}
    for names, (successor, *_) in find_replacements(started, after) if removed else ():
        replaced.update(names)
        for name in names:
            old_spec, used = started[name], shared.setdefault(name, set())
            if old_spec.listen and configured[successor].listen:
                used |= shared_later.get(successor, set())
                released[name] -= _find_traits(old_spec)
            else:
                released[name] -= used & {_command_of(old_spec)}
    acquired = {}
    for name, daemon in configured.items():
        before = started.get(name)
        if before is None:
            acquired[name] = exclusive_resources(daemon)
        elif _resource_fields(before) != _resource_fields(daemon):
            old, new = exclusive_resources(before), exclusive_resources(daemon)
            released[name], acquired[name] = old - new, new - old
            released[name] -= {_command_of(before)}.intersection(shared.get(name, ()))
    successions = _match(released, acquired)
    successions += _find_moved_mounts(started, configured, shared, resolve)
    successions += _find_possible_writers(started, configured, {*removed} - replaced)
    successions += _find_displaced_sockets(started, configured)
    # A new legion daemon may be replacing a removed daemon that ran here outside any legion.
    members = tuple(name for name in acquired if configured[name].legion and name not in started)
    if removed and members:
        successions.append((removed, members))
    # A running smart daemon cannot overlap with its new instance, although nothing waits for it.
    successions += [
        ((name,), ())
        for name, before in started.items()
        if before.pidfile is not None and name in configured and configured[name].overlap
    ]
    return tuple(dict.fromkeys(successions))


def find_replacements(started: Mapping[str, DaemonSpec], after: MasterSpec) -> Successions:
    """Return (removed daemons, their successors) for successors that can start beside them.

    These are replicas or `overlap` daemons with the same name, socket or command.
    """
    configured = {daemon.name: daemon for daemon in after.daemons}
    shared, shared_later = _find_shared(started.values()), _find_shared(after.daemons)

    def can_overlap(old: DaemonSpec, new: DaemonSpec) -> bool:
        if old.overlap or (old.replica and replica_set_of(old) == replica_set_of(new)):
            return True  # it has already run beside such a process
        runs_twice = _command_of(old) in shared.get(old.name, ())
        if old.listen and new.listen:  # the master holds the address for both
            return runs_twice or _command_of(new) in shared_later.get(new.name, ())
        # Another set repeats $REPLICA, from which a program may derive its port or its files.
        return runs_twice and not new.replica

    groups: dict[str, list[str]] = {}
    group_by_trait: dict[Hashable, str] = {}
    for daemon in filter(_runs_concurrently, after.daemons):
        group = replica_set_of(daemon) or daemon.name
        groups.setdefault(group, []).append(daemon.name)
        if daemon.name not in started:
            group_by_trait |= dict.fromkeys(_find_traits(daemon), group)
    removed: dict[str, list[str]] = {}
    for name, daemon in started.items():
        if name in configured or is_alias(daemon):
            continue
        # A removed smart daemon keeps running, unless it is a surplus replica.
        traits = () if daemon.pidfile else _find_traits(daemon)
        known = group_by_trait.keys() & traits
        # Different services may run one command, so an address is the better evidence.
        related = sorted(group_by_trait[x] for x in known - {_command_of(daemon)} or known)
        own = replica_set_of(daemon) or ("" if daemon.pidfile else name)
        for group in ([own] if own in groups else related)[:1]:
            if can_overlap(daemon, configured[groups[group][0]]):
                removed.setdefault(group, []).append(name)
    return tuple((tuple(names), tuple(groups[group])) for group, names in removed.items())


def find_exclusive_mounts(daemon: DaemonSpec | None) -> set[str]:
    """Return the sources of a container's writable mounts.

    A program's own lock may not protect them from a second container, because PIDs and System V
    IPC objects are private to each.
    """
    if daemon is None or daemon.image is None:
        return set()
    return {
        "/" + "/".join(part for part in each.source.split("/") if part not in ("", "."))
        for each in daemon.mounts
        if not each.read_only
    }


def _find_moved_mounts(
    started: Mapping[str, DaemonSpec],
    configured: Mapping[str, DaemonSpec],
    shared: Shared,
    resolve: Callable[[str], str],
) -> Iterator[tuple[tuple[str, ...], tuple[str, ...]]]:
    """Yield the containers that give up a writable mount, with the new writers of its files."""
    released: dict[str, list[Hashable]] = {}
    acquired: dict[str, list[Hashable]] = {}
    for name, daemon in {**started, **configured}.items():
        old, new = (find_exclusive_mounts(each.get(name)) for each in (started, configured))
        if old == new or is_alias(daemon):
            continue
        exclusive = old.difference(shared.get(name, ()))
        old, new, exclusive = ({*map(resolve, each)} for each in (old, new, exclusive))
        # Two sources have files in common if one of them is at or below the other.
        released[name] = _describe_paths(exclusive - new, "is", "contains")
        acquired[name] = _describe_paths(new - old, "contains", "is")
    members = find_members(configured.values())
    for predecessors, successors in _match(released, acquired):
        # A daemon serves until its dependencies are ready, so they cannot wait for it.
        groups: dict[frozenset[str], list[str]] = {}
        for name in predecessors:
            exempt = frozenset(_find_upstream(name, configured, members)).intersection(successors)
            groups.setdefault(exempt, []).append(name)
        for exempt, names in groups.items():
            if waiting := tuple(x for x in successors if x not in exempt):
                yield tuple(names), waiting


def _describe_paths(paths: set[str], own: str, ancestor: str) -> list[Hashable]:
    """Return (`own`, path) for each path, and (`ancestor`, directory) for it and those above it."""
    described: list[Hashable] = []
    for path in sorted(paths):
        parts = path.rstrip("/").split("/")
        described.append((own, "/".join(parts)))
        described += ((ancestor, "/".join(parts[: end + 1])) for end in range(len(parts)))
    return described


def _find_upstream(
    name: str, configured: Mapping[str, DaemonSpec], members: Mapping[str, Iterable[str]]
) -> set[str]:
    """Return a daemon and all those that start before it."""
    found, pending = {name}, [name]
    while pending:
        if daemon := configured.get(pending.pop()):
            nodes = (*daemon.requires, *daemon.wants, *daemon.after)
            dependencies = {each for node in nodes for each in members.get(node, (node,))} - found
            found |= dependencies
            pending += dependencies
    return found


def _find_possible_writers(
    started: Mapping[str, DaemonSpec], configured: Mapping[str, DaemonSpec], removed: set[str]
) -> Iterator[tuple[tuple[str, ...], tuple[str, ...]]]:
    """Yield each removed dependency with the daemons that may take over its files.

    It would otherwise keep serving beside them. Sources prove nothing here: a host daemon declares
    no directories, and one source may be a link to another.
    """
    if not removed:
        return
    required = {node for each in started.values() for node in (each.original or each).requires}
    mounting = tuple(
        name
        for name, new in configured.items()
        if find_exclusive_mounts(new) - find_exclusive_mounts(started.get(name))
    )
    added = tuple(dict.fromkeys((*mounting, *(x for x in configured if x not in started))))
    for name, old in started.items():
        is_dependency = name in removed and not required.isdisjoint((name, replica_set_of(old)))
        if is_dependency and (successors := added if find_exclusive_mounts(old) else mounting):
            yield (name,), successors


def _find_shared(daemons: Iterable[DaemonSpec]) -> dict[str, set[Hashable]]:
    """Return the command and mounts of each service that two of its processes use at once.

    With `overlap`, that is all of them. A replica shares those that another one of its set has too.
    """
    services = {each.name: each for each in daemons if _runs_concurrently(each)}
    used: dict[str, list[tuple[str, Hashable]]] = {
        name: [(replica_set_of(each), x) for x in (_command_of(each), *find_exclusive_mounts(each))]
        for name, each in services.items()
    }
    users = _invert(used)
    return {
        name: {key[1] for key in used[name] if each.overlap or len(users[key]) > 1}
        for name, each in services.items()
    }


def _runs_concurrently(daemon: DaemonSpec) -> bool:
    """Return whether a daemon is a service of which several processes may run at once."""
    is_service = daemon.kind == "simple" and not is_scheduled(daemon)
    return is_service and bool(daemon.replica or daemon.overlap)


def _find_traits(daemon: DaemonSpec) -> set[Hashable]:
    """Return the resources by which a daemon is recognized under another name."""
    if not daemon.listen:
        return {_command_of(daemon)}
    return exclusive_resources(daemon.replace(pidfile=None, legion=None))


def _command_of(daemon: DaemonSpec) -> Hashable:
    return "command", daemon.command.argv, daemon.chdir, daemon.root


def addresses_conflict(one: Endpoint, other: Endpoint) -> bool:
    """Return whether two distinct sockets cannot listen together, like :80 and 127.0.0.1:80."""
    if one == other or one.port != other.port:
        return False
    if one.kind != other.kind:
        return bool(one.port) and "::" in (one.host, other.host)  # it accepts IPv4 too
    hosts = {one.host, other.host}
    return len(hosts) == 1 or (bool(one.port) and not hosts.isdisjoint(("0.0.0.0", "::")))


def find_displacing(before: MasterSpec, after: MasterSpec) -> set[str]:
    """Return the daemons whose new address cannot be bound until an old socket is closed."""
    old, new = ({x.name: x for x in each.daemons if x.listen} for each in (before, after))
    return {name for _, names in _find_displaced_sockets(old, new) for name in names}


def _find_displaced_sockets(
    started: Mapping[str, DaemonSpec], configured: Mapping[str, DaemonSpec]
) -> Iterator[tuple[tuple[str, ...], tuple[str, ...]]]:
    """Yield all users of an obsolete socket, with those of a new one that needs its address."""
    old, new = _find_socket_users(started), _find_socket_users(configured)
    obsolete: dict[Hashable, list[Endpoint]] = {}
    for held in old:
        if held not in new:
            obsolete.setdefault(held.port or held.host, []).append(held)
    for wanted, names in new.items():
        for held in obsolete.get(wanted.port or wanted.host, ()):
            if addresses_conflict(held, wanted):
                yield tuple(old[held]), tuple(names)


def _find_socket_users(daemons: Mapping[str, DaemonSpec]) -> dict[Endpoint, list[str]]:
    users: dict[Endpoint, list[str]] = {}
    for name, daemon in daemons.items():
        for each in daemon.listen:
            users.setdefault(each.endpoint, []).append(name)
    return users


def _match(
    released: Mapping[str, Iterable[Hashable]], acquired: Mapping[str, Iterable[Hashable]]
) -> list[tuple[tuple[str, ...], tuple[str, ...]]]:
    """Pair the daemons that release a resource with those that acquire it."""
    predecessors, successors = _invert(released), _invert(acquired)
    return [(predecessors[x], names) for x, names in successors.items() if x in predecessors]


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
    resources: set[Hashable] = {_command_of(daemon)}
    for each in daemon.listen:
        resources.add((each.endpoint.kind, each.endpoint.host, each.endpoint.port))
    if daemon.ready is not None and daemon.ready.kind in _ADDRESSES:
        target = daemon.ready.target
        resources.add(("ready", target.split("/")[2] if daemon.ready.kind == "http" else target))
    if daemon.pidfile is not None:
        resources.add(("pidfile", daemon.pidfile))
    if daemon.legion is not None:
        resources.add(("legion", daemon.legion))
    return resources
