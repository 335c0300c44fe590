"""Allocate free TCP ports and keep them reserved.

Each port is held by a socket that is bound but never listens. Another socket with SO_REUSEADDR,
such as those of `linux.listener`, can still listen on it, but the kernel does not assign it as an
ephemeral port. See inet_csk_get_port() in Linux.
"""

from __future__ import annotations

import _socket
from errno import EINVAL

from lowsuper.core.errors import KernelError
from lowsuper.linux.native import move_high

_held: dict[tuple[str, str], int] = {}  # the sockets stay open until this process exits


def hold_port(key: str, host: str, port: int = 0) -> int:
    """Reserve a free port. The same key and host get the same port again after a reload.

    Args:
        key: Identifies the user of the port.
        host: A local address, or "" for all addresses.
        port: A port that a forked worker has reserved and still holds, or 0 for any.

    Raises:
        KernelError: No port can be bound on this address.
    """
    if (key, host) not in _held:
        family = _socket.AF_INET6 if host.startswith("[") else _socket.AF_INET
        made = _socket.socket(family, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC)
        try:
            made.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
            made.bind((host.strip("[]"), port))
            _held[key, host] = made.getsockname()[1]
        except OSError as error:
            made.close()
            number = EINVAL if isinstance(error, _socket.gaierror) else error.errno or 0
            raise KernelError("bind", number, f"{host}:{port}") from None
        move_high(made.detach())
    return _held[key, host]


def list_ports() -> list[tuple[str, str, int]]:
    """Return the `reserve_port` arguments that let another process reserve the same ports."""
    return [(key, host, port) for (key, host), port in _held.items()]
