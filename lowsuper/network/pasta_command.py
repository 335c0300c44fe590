"""Build the pasta(1) command for a jail or private network, and check what it needs."""

from __future__ import annotations

import os
from errno import EADDRINUSE, EADDRNOTAVAIL

from lowsuper.core.base.errors import KernelError, UnsupportedError
from lowsuper.core.spec import publish
from lowsuper.core.spec.model import connector_name
from lowsuper.linux import proc
from lowsuper.linux.primitives import _socket
from lowsuper.process.plan import DEFAULT_PATH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from lowsuper.core.spec.jail import JailSpec
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.core.spec.publish import PublishedPort
    from lowsuper.core.spec.values import EnvChange

_BIND_ADVICE = {
    EADDRINUSE: "stop the program that uses the port, or publish another port",
    EADDRNOTAVAIL: "use an address of this host",
}
_JUNE_2023, _AUGUST_2024, _OCTOBER_2024 = "2023_06_03", "2024_08_21", "2024_10_30"
_NEW_OPTIONS = {
    b"no-copy-routes": _JUNE_2023,
    b"map-host-loopback": _AUGUST_2024,
    b"host-lo-to-ns-lo": _OCTOBER_2024,
}
"""Options and the releases that introduced them. Debian's build reports no version."""
_LOOPBACK_FAULT = (
    "shows clients on this host as 127.0.0.1 or ::1, so a daemon that trusts loopback addresses "
    "admits every local user without a password"
)
_POSTGRES_REMEDY = ", or set POSTGRES_INITDB_ARGS=--auth-host=scram-sha-256 for a new database"
_GREETING_FAULT = "stalls connections from other hosts if the server sends first, as in SMTP"
_DNS_FAULT = "cannot forward DNS over TCP to the host's name server, so large responses are lost"


def find_pasta(
    ports: Sequence[PublishedPort] = (), exists: Callable[[str], bool] = os.path.exists
) -> str:
    """Return the path of pasta.

    Raises:
        UnsupportedError: pasta or the device that it needs is missing, or it cannot serve `ports`.
    """
    if not exists("/dev/net/tun"):
        raise UnsupportedError("/dev/net/tun does not exist; load the tun module")
    for directory in f"{os.environ.get('PATH', '')}:{DEFAULT_PATH}".split(":"):
        if directory.startswith("/") and exists(path := f"{directory}/pasta"):
            _check_udp_mappings(path, ports)
            return path
    raise UnsupportedError("pasta is not installed; install the passt package")


def _check_udp_mappings(path: str, ports: Sequence[PublishedPort]) -> None:
    """Reject a mapping to a lower UDP port if pasta is so old that it would lose the replies."""
    for port in ports:
        is_lower = port.protocol == "udp" and port.port < port.host_port
        if is_lower and _read_version(path) < _AUGUST_2024:
            raise UnsupportedError(
                f"this pasta version cannot forward UDP port {port.host_port} to the lower port "
                f"{port.port}; use the same port on both sides, or "
                f"install passt {_AUGUST_2024} or later"
            )


def _read_version(path: str) -> str:
    """Return a lower bound for the version of pasta, or ""."""
    with open(path, "rb") as program:
        data = program.read()
    return max((version for option, version in _NEW_OPTIONS.items() if option in data), default="")


def list_faults(path: str, spec: MasterSpec, *, forwards_dns: bool) -> list[str]:
    """Return a warning for each known fault of a pasta program that affects a jail.

    `forwards_dns` means that the host's name server is on its loopback interface.
    """
    assert spec.jail is not None
    changes = (*spec.env, *(each for daemon in spec.daemons for each in daemon.env))
    trusting = [] if _authenticates_loopback(changes) else [spec.jail.image_env]
    return _list_faults(path, spec.jail.published, trusting, forwards_dns=forwards_dns)


def list_network_faults(
    path: str, spec: MasterSpec, connector: DaemonSpec, *, forwards_dns: bool
) -> list[str]:
    """Like `list_faults`, for a private network."""
    trusting = [
        each.image_env
        for each in spec.daemons
        if each.publish and connector_name(each.network or "") == connector.name
        if not _authenticates_loopback((*each.env, *each.env_expand))
    ]
    return _list_faults(path, connector.publish, trusting, forwards_dns=forwards_dns)


def _list_faults(
    path: str,
    ports: Sequence[PublishedPort],
    trusting: Sequence[Sequence[EnvChange]],
    *,
    forwards_dns: bool,
) -> list[str]:
    """`trusting` has the image's variables for each server that may trust loopback addresses."""
    is_reachable = any(port.protocol == "tcp" and not port.is_loopback for port in ports)
    is_postgres = any(each.name == "PGDATA" for variables in trusting for each in variables)
    faults = (
        (_OCTOBER_2024, bool(trusting), _LOOPBACK_FAULT, _POSTGRES_REMEDY if is_postgres else ""),
        (_JUNE_2023, is_reachable, _GREETING_FAULT, ""),
        (_AUGUST_2024, forwards_dns, _DNS_FAULT, ""),
    )
    version = _read_version(path)
    return [
        f"this pasta version {effect}; install passt {fixed} or later{remedy}"
        for fixed, applies, effect, remedy in faults
        if applies and version < fixed
    ]


def _authenticates_loopback(changes: Sequence[EnvChange]) -> bool:
    """Return whether the PostgreSQL image is configured to distrust loopback addresses."""
    text = " ".join(each.value or "" for each in changes if each.name == "POSTGRES_INITDB_ARGS")
    words = [word.strip("\"'") for word in text.replace("=", " ").split()]
    options = dict(zip(words, words[1:], strict=False))  # noqa: RUF007  # itertools is not pinned
    return options.get("--auth-host", options.get("--auth", "trust")) != "trust"


def build_command(ports: Sequence[PublishedPort], *, forwards_dns: bool) -> list[str]:
    """Return the command without its namespace argument. pasta prints its PID when it is ready.

    Raises:
        LowsuperError: pasta is missing or a port cannot be published.
    """
    # As another user, pasta could not join a namespace that root created.
    argv = [find_pasta(ports), "--foreground", "--quiet", "--runas", "0"]
    if _read_version(argv[0]) < _AUGUST_2024:  # later versions imply the option, and warn about it
        argv.append("--stderr")
    argv += ["--pid", "/proc/self/fd/1", "--no-netns-quit"]
    # By default, the daemons could reach the host's loopback services in three ways.
    argv += ["--no-map-gw", "--tcp-ns", "none", "--udp-ns", "none"]
    # With explicit addresses, the host needs no default route and may change networks.
    argv += ["--config-net", "--ns-ifname", publish.INTERFACE, "--mac-addr", "02:00:c0:00:00:01"]
    argv += ["--address", publish.ADDRESS, "--netmask", str(publish.PREFIX_LENGTH)]
    argv += ["--gateway", publish.GATEWAY]
    # With this option, older versions change the sender of every reply from the host's name
    # server, so a daemon that has queried that server directly would discard the reply.
    if forwards_dns:
        argv += ["--dns-forward", publish.NAME_SERVER]
    argv += list_interface_options(ports)
    for port in ports:
        check_bind(port)
    return [*argv, *publish.list_port_options(ports)]


def list_interface_options(ports: Sequence[PublishedPort]) -> list[str]:
    """Return the arguments that enable or disable IPv6, or raise UnsupportedError."""
    if interface := _find_ipv6_interface():
        addresses = "--address", publish.ADDRESS_IPV6, "--gateway", publish.GATEWAY_IPV6
        return ["--interface", interface, *addresses]
    if any(port.is_ipv6 for port in ports):
        raise UnsupportedError("no interface other than loopback has IPv6; use an IPv4 address")
    return ["--interface", "lo", "--ipv4-only"]


def locate_namespace(name: str) -> tuple[str, str]:
    """Return a directory for a tmpfs that only pasta sees, and the path of a namespace in it.

    pasta drops the capability to open /proc/PID/ns/net before it tries. Its AppArmor profile
    allows namespaces in /run/user/UID/netns.
    """
    base = "/run/user" if os.path.isdir("/run/user") else "/tmp"  # noqa: S108  # overmounted
    return base, f"{base}/0/netns/{name}"


def check_replacement(current: JailSpec, ports: Sequence[PublishedPort]) -> None:
    """Raise LowsuperError if `ports` will be unavailable even after the jail `current` stops."""
    find_pasta(ports)
    held = {(port.host_port, port.protocol) for port in current.published}
    for port in ports:
        # On the host's network, any port may belong to one of the jail's daemons.
        may_be_held = not current.net or (port.host_port, port.protocol) in held
        try:
            check_bind(port)
        except KernelError as error:
            if error.errno != EADDRINUSE or not may_be_held:
                raise


def _find_ipv6_interface() -> str:
    """Return an interface with a link-local address, which pasta needs for IPv6, or ""."""
    try:
        lines = proc.read_file("/proc/self/net/if_inet6").splitlines()
    except FileNotFoundError:
        return ""
    return next((line.split()[-1] for line in lines if line.startswith("fe80")), "")


def check_bind(port: PublishedPort) -> None:
    """Raise KernelError if a port is unavailable; pasta does not always report that."""
    is_tcp = port.protocol == "tcp"
    family = _socket.AF_INET6 if port.is_ipv6 else _socket.AF_INET
    sock = _socket.socket(family, _socket.SOCK_STREAM if is_tcp else _socket.SOCK_DGRAM)
    try:
        sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, is_tcp)
        if port.is_ipv6:
            sock.setsockopt(_socket.IPPROTO_IPV6, _socket.IPV6_V6ONLY, 1)
        sock.bind((port.address, port.host_port))
    except OSError as error:
        errno, subject = error.errno or 0, f"{port.address} port {port.host_port}/{port.protocol}"
        raise KernelError("bind", errno, subject, _BIND_ADVICE.get(errno, "")) from None
    finally:
        sock.close()
