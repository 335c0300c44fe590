"""Resolve `listen = socket` to the addresses of the master's `socket` options."""

from __future__ import annotations

from lowsuper.config.keys import SOCKET
from lowsuper.config.stats import parse_endpoint
from lowsuper.core.values import Listen, Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.config.daemons import DaemonBuilder
    from lowsuper.config.option import Option
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.values import Endpoint


def bind_sockets(
    spec: MasterSpec, sockets: Sequence[Option], daemons: DaemonBuilder, problems: list[Problem]
) -> MasterSpec:
    """Return `spec` with each `listen = socket` replaced by the addresses in `sockets`."""
    found: list[Endpoint] = []
    for option in sockets:
        try:
            found.append(parse_endpoint(option.value))
        except ValueError as error:
            problems.append(Problem(option.origin, str(error)))
    changed: list[DaemonSpec] = []
    for daemon in spec.daemons:
        if sockets or not any(each.endpoint.kind == SOCKET for each in daemon.listen):
            changed.append(_replace_sockets(daemon, found))
            continue
        origin = daemons.find_origin(daemon.name, "listen")
        reason = "no socket option is defined"
        problems.append(Problem(origin, reason, daemon.name, "add socket = ADDRESS"))
        changed.append(daemon.replace(listen=()))
    return spec.replace(daemons=tuple(changed))


def _replace_sockets(daemon: DaemonSpec, found: Sequence[Endpoint]) -> DaemonSpec:
    listen: list[Listen] = []
    for each in daemon.listen:
        if each.endpoint.kind == SOCKET:
            listen += (Listen(endpoint, each.name) for endpoint in found)
        else:
            listen.append(each)
    return daemon.replace(listen=tuple(listen))
