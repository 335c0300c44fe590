"""Find servers that would listen on the same port of one network.

The first to listen gets the clients of both, and passes the other's probe. Tests can then succeed
against the wrong server.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from lowsuper.config.daemon.images import IMAGE_COMMAND
from lowsuper.core.master.selection import find_left_out_at_startup
from lowsuper.core.spec.model import starts_with_master
from lowsuper.core.spec.publish import SHARED_PORT, SHARED_PORT_ADVICE
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

type ExposedPorts = Mapping[str, Collection[str]]  # such as "80/tcp", by image reference

_EXPOSED_ADVICE = (
    "give each server its own network, or ignore this if they do not collide; the exposed ports of "
    "a daemon with its own command are not compared"
)


def check_ports(spec: MasterSpec, exposed: ExposedPorts, *, is_error: bool) -> list[ConfigProblem]:
    """Return the problems of a configuration whose images have not been applied yet.

    `is_error` applies to the conflicts that are certain. The others are always warnings.
    """
    found = {}
    for daemon, port, other in _find_exposed_twice(spec, exposed):
        origin = daemon.origin.of_key("image", daemon.image or "")
        reason = f"port {port} is also exposed by the image of {other.name}"
        is_moved = _names_other_ports(daemon, port) or _names_other_ports(other, port)
        found[daemon.name, port] = ConfigProblem(
            origin, reason, daemon.name, _EXPOSED_ADVICE, is_error=False, is_urgent=not is_moved
        )
    for daemon, port, other in _find_published_twice(spec, exposed):
        host_port = next(x.host_port for x in daemon.publish if f"{x.port}/{x.protocol}" == port)
        origin = daemon.origin.of_key("publish", str(host_port))
        reason = SHARED_PORT.format(other.name, port)
        found[daemon.name, port] = ConfigProblem(
            origin, reason, daemon.name, SHARED_PORT_ADVICE, is_error, is_urgent=True
        )
    return list(found.values())


def _find_exposed_twice(
    spec: MasterSpec, exposed: ExposedPorts
) -> Iterator[tuple[DaemonSpec, str, DaemonSpec]]:
    """Yield each daemon that runs its image's program, with a port that an earlier one exposes."""
    owners: dict[tuple[str | None, str], list[DaemonSpec]] = {}
    for daemon in spec.daemons:
        is_shared = daemon.netns is None and "net" not in daemon.namespaces
        if not (is_shared and _runs_default(daemon)) or daemon.replica > 1:
            continue
        for port in exposed.get(daemon.image or "", ()):
            if earlier := owners.setdefault((daemon.network, port), []):
                yield daemon, port, min(earlier, key=lambda each: _names_other_ports(each, port))
            earlier.append(daemon)


def _find_published_twice(
    spec: MasterSpec, exposed: ExposedPorts
) -> Iterator[tuple[DaemonSpec, str, DaemonSpec]]:
    """Yield each server that publishes the inner port of an earlier one that starts with it.

    A client, such as a worker with its server's image, may publish the server's port once more.
    """

    def listens(daemon: DaemonSpec, port: str) -> bool:
        # The image's ports say nothing about another entry point.
        is_exposed = port in exposed[daemon.image or ""] and daemon.entrypoint is None
        return is_exposed and (_runs_default(daemon) or daemon.ready is not None)

    def collide(one: DaemonSpec, other: DaemonSpec, port: str) -> bool:
        if (replica_set_of(one) or one.name) == (replica_set_of(other) or other.name):
            return False
        has_same_probe = one.ready is not None and one.ready == other.ready
        return has_same_probe or (listens(one, port) and listens(other, port))

    left_out = find_left_out_at_startup(spec)
    owners: dict[tuple[str | None, str], list[DaemonSpec]] = {}
    for daemon in spec.daemons:
        is_server = starts_with_master(daemon) and daemon.kind != "oneshot"
        if not is_server or daemon.image not in exposed or daemon.name in left_out:
            continue
        for port in _list_published(daemon):
            earlier = owners.setdefault((daemon.network, port), [])
            if other := next((each for each in earlier if collide(each, daemon, port)), None):
                yield daemon, port, other
            earlier.append(daemon)


def _runs_default(daemon: DaemonSpec) -> bool:
    return daemon.command == IMAGE_COMMAND and daemon.entrypoint is None


def _list_published(daemon: DaemonSpec) -> list[str]:
    return [f"{each.port}/{each.protocol}" for each in daemon.publish]


def _names_other_ports(daemon: DaemonSpec, port: str) -> bool:
    """Return whether `publish` and `ready` have ports, but not this one."""
    named = _list_published(daemon)
    if daemon.ready is not None and daemon.ready.port:
        named.append(f"{daemon.ready.port}/tcp")
    return bool(named) and port not in named
