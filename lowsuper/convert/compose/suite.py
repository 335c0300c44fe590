"""The rules of `convert --tests` that concern all services together.

The well-known servers need no `ports` or `expose` unless they have a command. `start_timeout` is as
long as Docker would wait for the health check, plus time to create the data. A service whose host
port is taken is commented out, unless another service uses it. `${NAME-x}` stays a variable too,
and an empty value then gives the default.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from lowsuper.config.daemon.keys import sanitize_name
from lowsuper.convert.compose import network, partition, readiness, servers
from lowsuper.convert.compose.project import as_mapping
from lowsuper.convert.compose.run_data import RunData
from lowsuper.convert.compose.values import locate
from lowsuper.convert.model import MAX_DAEMONS, REFERENCE, ConvertError, variable_marker
lazy from lowsuper.convert.compose.network import PortRange
lazy from lowsuper.convert.compose.outline import Outline
lazy from lowsuper.convert.model import ConvertedConfig

_FIRST_SAMPLE_PORT = 61_000
_NOT_AWAITED = (
    "cannot be awaited without a health check or a TCP port, so the tests may start first; add "
    "ready and publish to a server, type = oneshot to a setup step, and start = manual to the tests"
)
_NOT_PUBLISHED = (
    "none are published, so tests that use the usual port reach whatever listens there on the "
    "host; add publish = HOSTPORT:PORT if they need this server"
)
# The result does not set fetch-unused-images, because `start` would then depend on the cache.
_NOT_STARTED = (
    "not started, as without --profile, but the image is fetched; remove start = manual if the "
    "tests need it, or else set fetch-unused-images = false"
)
_UNREACHABLE = (
    "cannot be reached, because a network has each port only once; give it another container port"
)
_SEPARATE = "servers with the same port have separate networks, which cannot reach each other"
_LIKELY_CONFLICT = (
    "these servers share a network, so the run fails unless they listen on different ports"
)
_TIMEOUTS = "a server that is not ready after this time fails the run"


class Suite:
    """Chooses the networks, free ports and probes of a test suite's services."""

    def __init__(self, config: ConvertedConfig) -> None:
        self._config = config
        self.data = RunData(config)
        self.network_numbers: dict[str, int] = {}  # by service
        self._ports: dict[str, dict[str, str]] = {}  # by service: container port -> host port
        self._mentioned: set[str] = set()
        self._free_ports: dict[str, int] = {}  # a sample for each placeholder

    def assign_networks(
        self, outlines: Mapping[str, Outline], dependencies: Mapping[str, Collection[str]]
    ) -> None:
        """Fill in `network_numbers` for the members of private networks."""
        if len(outlines) > MAX_DAEMONS:  # the work grows with the square
            raise ConvertError(f"too many daemons; the limit is {MAX_DAEMONS}")
        owners: dict[str, list[str]] = {}  # the services that have each host name
        for name, outline in outlines.items():
            own = {key: each for key, each in outline.service.items() if key != "links"}
            for host in network.list_names(name, own, outline.values.variables):
                owners.setdefault(host, []).append(name)
        # A section that is commented out connects to nothing.
        running = {name: each for name, each in outlines.items() if each.service.get("image")}
        members = {
            name: _describe_member(each, owners, dependencies[name], running)
            for name, each in running.items()
        }
        for member in members.values():
            self._mentioned.update(member.shares, member.uses, member.mentions)
        networks, unreachable = partition.divide(members)
        numbers = {name: number for number, each in enumerate(networks) for name in each}
        for name in outlines:
            nearest = next((x for x in (name, *dependencies[name]) if x in numbers), "")
            self.network_numbers[name] = numbers.get(nearest, 0)
        for name, other in unreachable:
            locate(self._config, name)
            outlines[name].values.daemon.comment_separately("service", other, _UNREACHABLE)
        self._announce_networks(networks, members)

    def _announce_networks(
        self, networks: list[list[str]], members: Mapping[str, partition.Member]
    ) -> None:
        for names in networks:
            locate(self._config, names[0])
            if len(networks) > 1:
                self._config.announce(_SEPARATE, f"networks = {' + '.join(names)}")
            ports = {x: {*members[x].ports, *members[x].likely_ports} for x in names}
            for one, other, _ in network.find_conflicts(ports):
                if members[one].likely_ports or members[other].likely_ports:
                    self._config.announce(_LIKELY_CONFLICT, f"services = {other} + {one}")

    def is_mentioned(self, service: str) -> bool:
        """Return whether another service may connect to this one."""
        return service in self._mentioned

    def choose_host_port(self, service: str, host_port: str, port: str) -> str:
        """Return the host port of the file, or a free one if the file leaves that to Docker."""
        if not host_port:
            name = f"{sanitize_name(service)}-{self._config.deferred.fill_in(port)}"
            name = REFERENCE.sub(r"\2", name)
            placeholder = f"%(free-port:{name})"
            sample = self._free_ports.setdefault(name, _FIRST_SAMPLE_PORT + len(self._free_ports))
            host_port = variable_marker("$", self._config.deferred.add(placeholder, str(sample)))
            text = "chosen for each run; pass it to the tests in a run-env line"
            self._config.announce(text, f"ports = {placeholder}")
        self._ports.setdefault(service, {}).setdefault(port, host_port)
        return host_port

    def find_host_port(self, service: str, port: str) -> str:
        """Return the host port for a container port as a template, or ""."""
        host_port = self._ports.get(service, {}).get(self._spell_port(service, port), "")
        return REFERENCE.sub(r"${\2}", host_port)

    def _spell_port(self, service: str, port: str) -> str:
        """Return a container port as it is published, which may be as a variable."""
        published = self._ports.get(service, ())
        return next((x for x in published if self._config.deferred.fill_in(x) == port), port)

    def await_service(self, outline: Outline) -> None:
        """Give a converted service its probe and its time limit, or note that it has none."""
        daemon = outline.values.daemon
        locate(self._config, outline.name)
        subject = f"services = {outline.name}"
        if outline.service.get("profiles") and not daemon.disabled_by:
            self._config.announce(_NOT_STARTED, subject)
        if daemon.get("type") == "oneshot":
            return
        is_started = daemon.starts_automatically
        checks = daemon.find("ready")
        if checks:
            probe = readiness.exclude_temporary_server(outline, checks[0].value)
            daemon.lines[daemon.lines.index(checks[0])] = checks[0].replace(value=probe)
        elif outline.main_port:
            port = self._spell_port(outline.name, str(outline.main_port))
            daemon.set("ready", readiness.choose_probe(outline, port))
        else:
            if is_started:
                self._config.announce(_NOT_AWAITED, subject)
            return
        timeout = f"{readiness.choose_timeout(outline, has_check=bool(checks))}s"
        daemon.set("start_timeout", timeout)
        if not daemon.disabled_by:
            self._config.announce(_TIMEOUTS, f"start_timeout = {timeout} for {outline.name}")
        if is_started and daemon.get("network") and not daemon.get("publish"):
            daemon.announce(_NOT_PUBLISHED, "ports")


def _describe_member(
    outline: Outline,
    owners: Mapping[str, list[str]],
    dependencies: Collection[str],
    running: Collection[str],
) -> partition.Member:
    service = outline.service
    health = as_mapping(service.get("healthcheck"))
    parts = (service.get("entrypoint"), service.get("command"), health.get("test"))
    texts = [*map(outline.expand, parts), *outline.read_mounted_files()]

    def list_services(hosts: set[str]) -> list[str]:
        """Return the other running services that have one of these host names."""
        services: list[str] = []
        for host in sorted(hosts & owners.keys()):
            if outline.name in owners[host]:
                continue  # the service means itself
            services += (name for name in owners[host] if name in running)
        return services

    used = list_services(partition.find_hosts(texts, outline.environment))
    used += (each for each in dependencies if each in running)
    # A word such as postgres is more often a program than the service of that name.
    arguments = partition.find_arguments(" ".join(texts[:2]), outline.environment)
    used += list_services({x for x in arguments & owners.keys() if not servers.find_by_image(x)})
    mentioned = list_services(partition.find_words((*texts, *outline.environment.values())))
    shared = outline.expand(service.get("network_mode")).partition("service:")[2]
    ports, likely = _find_ports(outline, has_check=bool(health))
    return partition.Member(
        frozenset(ports),
        frozenset(likely - ports),
        (shared,) if shared in running else (),
        tuple(dict.fromkeys(used)),
        tuple(mentioned),
    )


def _find_ports(outline: Outline, *, has_check: bool) -> tuple[set[PortRange], set[PortRange]]:
    """Return the ports on which a service listens, and those that are only usual for its image."""
    ports = network.list_ports(outline.service, outline.values.variables)
    likely: set[PortRange] = set()
    server = outline.server
    if server is None:
        return ports, likely
    if has_check or outline.main_port:
        likely.update(("tcp", each, each) for each in server.other_ports)
    usual = ("tcp", server.port, server.port)
    if outline.usual_port and not outline.declared_ports:
        ports.add(usual)
    elif outline.usual_port or (has_check and not outline.main_port):
        likely.add(usual)  # a declared port may be only that of its console
    return ports, likely
