"""Allocate free TCP ports and keep them reserved.

Each port is held by a socket that is bound but never listens. Another socket with SO_REUSEADDR,
such as those of `linux.listener`, can still listen on it, but the kernel does not assign it as an
ephemeral port. See inet_csk_get_port() in Linux.
"""

from __future__ import annotations

from errno import EINVAL

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.native import move_high
from lowsuper.linux.primitives import _socket

_reserved: dict[tuple[str, str], int] = {}  # the sockets stay open until this process exits


def reserve_port(key: str, host: str, port: int = 0) -> int:
    """Reserve a free port. The same key and host get the same port again after a reload.

    Args:
        key: Identifies the user of the port.
        host: A local address, or "" for all addresses.
        port: A port that a forked worker has reserved and still holds, or 0 for any.

    Raises:
        KernelError: No port can be bound on this address.
    """
    if (key, host) not in _reserved:
        family = _socket.AF_INET6 if host.startswith("[") else _socket.AF_INET
        sock = _socket.socket(family, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC)
        try:
            sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
            sock.bind((host.strip("[]"), port))
            _reserved[key, host] = sock.getsockname()[1]
        except OSError as error:
            sock.close()
            errno = EINVAL if isinstance(error, _socket.gaierror) else error.errno or 0
            raise KernelError("bind", errno, f"{host}:{port}") from None
        move_high(sock.detach())
    return _reserved[key, host]


def list_ports() -> list[tuple[str, str, int]]:
    """Return the `reserve_port` arguments that let another process reserve the same ports."""
    return [(key, host, port) for (key, host), port in _reserved.items()]
