"""Check pasta and the published ports of private networks."""

from __future__ import annotations

import os
from contextlib import suppress
from errno import EADDRINUSE

from lowsuper.core.base.errors import KernelError, UnsupportedError
from lowsuper.core.spec.model import connector_name
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.jail import resolver
from lowsuper.linux import proc
from lowsuper.network import pasta_command

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.core.spec.publish import PublishedPort


def fault_warnings(spec: MasterSpec, connector: DaemonSpec) -> list[ConfigProblem]:
    """Return the known faults of the installed pasta that affect a network."""
    faults = []
    with suppress(UnsupportedError, OSError):  # see `find_obstacles`
        path, forwards_dns = pasta_command.find_pasta(), bool(resolver.forwarded_server())
        faults = pasta_command.list_network_faults(path, spec, connector, forwards_dns=forwards_dns)
    return [ConfigProblem(connector.origin, fault, is_error=False) for fault in faults]


def find_obstacles(
    spec: MasterSpec, connector: DaemonSpec, explain_busy: Callable[[PublishedPort], str | None]
) -> Iterator[ConfigProblem]:
    """Yield an error for each reason why a connector could not start.

    `explain_busy` returns None for a port that will be free by then, and otherwise advice or "".
    """
    try:
        pasta_command.find_pasta(connector.publish)
        pasta_command.list_interface_options(connector.publish)
    except (UnsupportedError, OSError) as error:
        yield ConfigProblem(connector.origin, str(error))
    members = (x for x in spec.daemons if connector_name(x.network or "") == connector.name)
    for member, port in ((each, port) for each in members for port in each.publish):
        try:
            pasta_command.check_bind(port)
        except KernelError as error:
            advice = explain_busy(port) if error.errno == EADDRINUSE else ""
            if advice is not None:
                origin = member.origin.of_key("publish", str(port.host_port))
                reason = f"cannot publish {error.subject}: {error.strerror}"
                yield ConfigProblem(origin, reason, member.name, advice or error.advice)


def host_warnings(spec: MasterSpec, connector: DaemonSpec) -> list[ConfigProblem]:
    """Return `find_obstacles` as warnings, for `check`. The instance may be running."""
    found = find_obstacles(spec, connector, lambda x: None if _is_published(spec, x) else "")
    return [each.replace(is_error=False) for each in found]


def _is_published(spec: MasterSpec, port: PublishedPort) -> bool:
    """Return whether a connector of a running master with the same name publishes a host port."""
    namespace = pasta_command.locate_namespace(f"{spec.name}.{connector_name('')}")[1]
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            argv = proc.read_file(f"/proc/{pid}/cmdline").rstrip("\0").split("\0")
            pairs = zip(argv, argv[1:], strict=False)  # noqa: RUF007  # itertools is not pinned
            option = f"--{port.protocol}-ports"
            if argv[-1].startswith(namespace) and any(
                key == option and f"/{port.host_port}:" in value for key, value in pairs
            ):
                return True
    return False
