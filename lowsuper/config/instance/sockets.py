"""Resolve `listen = socket` to the addresses of the master's `socket` options."""

from __future__ import annotations

from collections.abc import Sequence

from lowsuper.config.daemon.keys import SOCKET
from lowsuper.config.instance.stats import parse_endpoint
from lowsuper.core.spec.values import ConfigProblem, ListenSocket
lazy from lowsuper.config.daemon.builder import DaemonBuilder
lazy from lowsuper.config.read.option import Option
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import Endpoint


def resolve_sockets(
    spec: MasterSpec,
    sockets: Sequence[Option],
    daemons: DaemonBuilder,
    problems: list[ConfigProblem],
) -> MasterSpec:
    """Return `spec` with each `listen = socket` replaced by the addresses in `sockets`."""
    endpoints: list[Endpoint] = []
    for option in sockets:
        try:
            endpoints.append(parse_endpoint(option.value))
        except ValueError as error:
            problems.append(ConfigProblem(option.origin, str(error)))
    changed: list[DaemonSpec] = []
    for daemon in spec.daemons:
        if sockets or not any(each.endpoint.kind == SOCKET for each in daemon.listen):
            changed.append(_replace_sockets(daemon, endpoints))
            continue
        origin = daemons.find_origin(daemon.name, "listen")
        reason = "no socket option is defined"
        problems.append(ConfigProblem(origin, reason, daemon.name, "add socket = ADDRESS"))
        changed.append(daemon.replace(listen=()))
    return spec.replace(daemons=tuple(changed))


def _replace_sockets(daemon: DaemonSpec, endpoints: Sequence[Endpoint]) -> DaemonSpec:
    listen: list[ListenSocket] = []
    for each in daemon.listen:
        if each.endpoint.kind == SOCKET:
            listen += (ListenSocket(endpoint, each.name) for endpoint in endpoints)
        else:
            listen.append(each)
    return daemon.replace(listen=tuple(listen))
