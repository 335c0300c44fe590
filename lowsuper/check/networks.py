"""Check pasta and the published ports of private networks."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from errno import EADDRINUSE, EADDRNOTAVAIL

from lowsuper.control import discovery
from lowsuper.control.instance_lock import sets_instance
from lowsuper.core.base.errors import KernelError, UnsupportedError
from lowsuper.core.base.record import Record
from lowsuper.core.master.published_ports import is_occasional
from lowsuper.core.spec.model import connector_name, is_connector
from lowsuper.core.spec.publish import SHARED_PORT, SHARED_PORT_ADVICE, select_for_pasta
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux import proc, process_identity, sockdiag
from lowsuper.linux.holders import search_holders
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.linux.primitives import _socket
from lowsuper.network import host_ports, pasta_command, pasta_faults
from lowsuper.probes.address_conflicts import query_sockets
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.publish import PublishedPort
lazy from lowsuper.jail import resolver
lazy from lowsuper.linux.netlink import NetlinkClient
lazy from lowsuper.linux.sockdiag import BoundSocket

type MemberPorts = list[tuple[DaemonSpec, PublishedPort]]


class BusyPort(Record):
    """The outlook for a port that is in use now."""

    will_be_free: bool  # by the time that the connector needs it
    advice: str = ""  # "": that of the failed bind(2)


def list_host_faults(path: str) -> list[str]:
    """Return the warnings that apply to every network and jail behind a pasta program."""
    faults = pasta_faults.list_outbound_faults(path, forwards_dns=bool(resolver.forwarded_server()))
    return faults + resolver.list_unreachable_servers()


def list_warnings(spec: MasterSpec, connector: DaemonSpec) -> list[ConfigProblem]:
    """Return the faults of the installed pasta, and the ports that may reach the wrong member."""
    faults = []
    with suppress(UnsupportedError, OSError):  # see `find_obstacles`
        path = pasta_command.find_pasta()
        faults = pasta_faults.list_network_faults(path, spec, connector)
        if connector.name == next(filter(is_connector, spec.daemons), connector).name:
            faults += list_host_faults(path)
    ports = _list_ports(spec, connector)
    return [
        *(ConfigProblem(connector.origin, fault, is_error=False) for fault in faults),
        *_find_shared_ports(ports),
    ]


def _list_ports(spec: MasterSpec, connector: DaemonSpec) -> MemberPorts:
    members = (x for x in spec.daemons if connector_name(x.network or "") == connector.name)
    return [(member, port) for member in members for port in member.publish]


def _report(member: DaemonSpec, port: PublishedPort, reason: str, advice: str) -> ConfigProblem:
    origin = member.origin.of_key("publish", str(port.host_port))
    return ConfigProblem(origin, reason, member.name, advice, is_error=False)


def _find_shared_ports(ports: MemberPorts) -> Iterator[ConfigProblem]:
    owners: dict[tuple[int, str], str] = {}
    for member, port in ports:
        owner = owners.setdefault((port.port, port.protocol), member.name)
        if owner != member.name:
            reason = SHARED_PORT.format(owner, f"{port.port}/{port.protocol}")
            yield _report(member, port, reason, SHARED_PORT_ADVICE)


def find_obstacles(
    spec: MasterSpec,
    connector: DaemonSpec,
    explain_busy: Callable[[PublishedPort], BusyPort],
    is_deferred: Callable[[DaemonSpec, PublishedPort], bool],
) -> Iterator[ConfigProblem]:
    """Yield a problem for each reason why a connector could not start or publish its ports.

    Args:
        explain_busy: Returns the outlook for a port that is in use.
        is_deferred: Returns whether a member's TCP port is only bound at some later time.
    """
    try:
        pasta_command.find_pasta(connector.publish)
        pasta_command.list_interface_options(select_for_pasta(connector.publish))
    except (UnsupportedError, OSError) as error:
        yield ConfigProblem(connector.origin, str(error))
    for member, port in _list_ports(spec, connector):
        try:
            host_ports.check_bind(port)
        except KernelError as error:
            is_needed = not (port.is_forwarded and is_deferred(member, port))
            if error.errno == EADDRNOTAVAIL and member.legion and not is_needed:
                continue  # a hook of the lord may add the address
            advice = error.advice
            if error.errno == EADDRINUSE:
                busy = explain_busy(port)
                if busy.will_be_free:
                    continue
                advice = busy.advice or advice
            reason = f"cannot publish {error.subject}: {error.strerror}"
            yield _report(member, port, reason, advice).replace(is_error=is_needed)


def host_warnings(spec: MasterSpec, connector: DaemonSpec) -> list[ConfigProblem]:
    """Return `find_obstacles` as warnings, for `check`. The instance may be running."""
    found = find_obstacles(
        spec,
        connector,
        lambda port: BusyPort(will_be_free=_is_published(spec, port)),
        lambda member, _port: is_occasional(member),
    )
    return [each.replace(is_error=False) for each in found]


def find_blocking_sockets(port: PublishedPort) -> tuple[BoundSocket, ...]:
    """Return the sockets that keep a port from being published."""

    def query(netlink: NetlinkClient) -> tuple[BoundSocket, ...]:
        return tuple(
            bound
            for family, size in ((_socket.AF_INET, 4), (_socket.AF_INET6, 16))
            for address, is_v6_only, bound in sockdiag.list_bound(
                netlink, family, port.host_port, port.protocol
            )
            if port.overlaps(_socket.inet_ntop(family, address[:size]))
            or not (size == 4 or is_v6_only or any(address))  # it accepts IPv4 too
        )

    return query_sockets(None, query, host_ports.open_socket)


def _is_published(spec: MasterSpec, port: PublishedPort) -> bool:
    """Return whether the running master of this configuration holds a busy port."""
    running = discovery.search(discovery.list_searched(os.environ, spec.runtime_dir))
    masters = [each.pid for each in running if each.pid and _runs_file(each, spec)]
    inodes = [each.inode for each in find_blocking_sockets(port)]
    holders = search_holders(inodes, masters[0] if masters else os.getpid())
    holder = next((pid for pid, _ in holders if pid), 0)
    if not holder:  # as for an ordinary user, who sees only the command lines of root's processes
        return _has_connector(spec)
    return any(holder == pid or process_identity.is_descendant(holder, pid) for pid in masters)


def _runs_file(master: discovery.RunningMaster, spec: MasterSpec) -> bool:
    if sets_instance(spec) or not spec.files:
        return discovery.configured_name(master.name) == spec.name
    paths = (canonical_path(each) for each in (master.file, master.typed) if each)
    return canonical_path(spec.files[0]) in paths


def _has_connector(spec: MasterSpec) -> bool:
    """Return whether a master with the same name runs pasta."""
    namespace = pasta_command.locate_namespace(f"{spec.name}.{connector_name('')}")[1]
    for pid in proc.list_pids():
        with suppress(OSError):
            if f"\0{namespace}" in proc.read_file(f"/proc/{pid}/cmdline"):
                return True
    return False
