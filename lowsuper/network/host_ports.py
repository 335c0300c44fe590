"""Bind published ports on the host, or in the namespace of `run --private-localhost`."""

from __future__ import annotations

from errno import EACCES, EADDRINUSE, EADDRNOTAVAIL

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.primitives import _socket
from lowsuper.process.namespaces import open_socket_in
lazy from lowsuper.core.spec.publish import PublishedPort

_BACKLOG = 65535  # the kernel lowers it to net.core.somaxconn
_ADVICE = {
    EADDRINUSE: "stop the program that uses the port, or publish another port",
    EADDRNOTAVAIL: "use an address of this host",
    EACCES: (
        "only root can publish a port below net.ipv4.ip_unprivileged_port_start, usually 1024; "
        "publish a higher one"
    ),
}
_netns = ""  # the path of the namespace that takes the host's place
_suggests_option = False


def redirect(netns: str) -> None:
    """Make this process and its forks bind ports in the network namespace at a path."""
    global _netns  # noqa: PLW0603  # like a namespace, it belongs to the process
    _netns = netns


def suggest_private_localhost() -> None:
    """Name that option in the errors of this process and its forks about a busy TCP port."""
    global _suggests_option  # noqa: PLW0603
    _suggests_option = not _netns


def is_redirected() -> bool:
    """Return whether `redirect` was called."""
    return bool(_netns)


def open_socket(family: int, kind: int, protocol: int = 0) -> _socket.socket:
    """Return a new socket in the namespace of the published ports, or raise OSError."""
    if _netns:
        return open_socket_in(_netns, family, kind, protocol)
    return _socket.socket(family, kind, protocol)


def family_of(port: PublishedPort) -> int:
    """Return the address family of a port."""
    return _socket.AF_INET6 if port.is_ipv6 else _socket.AF_INET


def check_bind(port: PublishedPort) -> None:
    """Raise KernelError if a port is unavailable."""
    _bind(port, listens=False).close()


def listen(port: PublishedPort) -> int:
    """Return a nonblocking socket that listens on a TCP port, or raise KernelError."""
    return _bind(port, listens=True).detach()


def _bind(port: PublishedPort, *, listens: bool) -> _socket.socket:
    kind = _socket.SOCK_STREAM if port.is_tcp else _socket.SOCK_DGRAM
    sock = None
    try:
        sock = open_socket(family_of(port), kind | _socket.SOCK_NONBLOCK)
        sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, port.is_tcp)
        if port.is_ipv6:
            sock.setsockopt(_socket.IPPROTO_IPV6, _socket.IPV6_V6ONLY, 1)
        sock.bind((port.address, port.host_port))
        if listens:
            sock.listen(_BACKLOG)
    except OSError as error:
        if sock is not None:
            sock.close()
        errno = error.errno or 0
        subject = f"{port.address} port {port.host_port}/{port.protocol}"
        advice = _ADVICE.get(errno, "")
        if errno == EADDRINUSE and port.is_tcp:
            advice += ", such as %(free-port:NAME)"
            advice += ", or use run --private-localhost" if _suggests_option else ""
            advice += "; a server on 0.0.0.0 holds it on all addresses"
        raise KernelError("bind", errno, subject, advice) from None
    return sock
