"""Build the pasta(1) command for a jail or private network, and check what it needs."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from errno import EADDRINUSE

from lowsuper.core.base.errors import KernelError, UnsupportedError
from lowsuper.core.spec import publish
from lowsuper.linux import proc
from lowsuper.network.host_ports import check_bind, is_redirected
from lowsuper.process.plan import DEFAULT_PATH
lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.core.spec.publish import PublishedPort

AUGUST_2024 = "2024_08_21"
OCTOBER_2024 = "2024_10_30"
_NEW_OPTIONS = {
    b"map-host-loopback": AUGUST_2024,
    b"host-lo-to-ns-lo": OCTOBER_2024,
}
"""Options and the releases that introduced them. Debian's build reports no version."""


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
        if is_lower and read_version(path) < AUGUST_2024:
            raise UnsupportedError(
                f"this pasta version cannot forward UDP port {port.host_port} to the lower port "
                f"{port.port}; use the same port on both sides, or "
                f"install passt {AUGUST_2024} or later"
            )


def read_version(path: str) -> str:
    """Return a lower bound for the version of pasta, or ""."""
    with open(path, "rb") as program:
        data = program.read()
    return max((version for option, version in _NEW_OPTIONS.items() if option in data), default="")


def build_command(ports: Sequence[PublishedPort], *, forwards_dns: bool) -> list[str]:
    """Return the command without its namespace argument. pasta prints its PID when it is ready.

    Raises:
        LowsuperError: pasta is missing or a port cannot be published.
    """
    if ports and is_redirected():
        reason = "without the forwarder, --private-localhost cannot publish a port"
        raise UnsupportedError(f"{reason}; omit that option, and use %(free-port:NAME)")
    if len({(port.host_port, port.protocol) for port in ports}) < len(ports):
        raise UnsupportedError("without the forwarder, a host port can have only one address")
    # As another user, pasta could not join a namespace that root created.
    argv = [find_pasta(ports), "--foreground", "--quiet", "--runas", "0"]
    if read_version(argv[0]) < AUGUST_2024:  # later versions imply the option, and warn about it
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
        check_bind(port)  # pasta does not always report a failure
    return [*argv, *publish.list_port_options(ports)]


def describe_missing_ipv6(argv: Sequence[str], remedy: str) -> str:
    """Return a line for the log if a command of `build_command` disables IPv6, or ""."""
    if "--ipv4-only" not in argv:
        return ""
    return f"no outbound IPv6, because no interface of the host has IPv6; once one has, {remedy}"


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
