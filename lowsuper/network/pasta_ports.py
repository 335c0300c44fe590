"""Close and reopen the ports of a running pasta(1).

pasta cannot change its ports, and a restart would cut the outbound connections of all members.
A firewall rule inside could not tell the clients that pasta passes through lo from members. The
port's socket on the host therefore gets a filter that discards everything; see socket(7).
"""

from __future__ import annotations

import os
import socket
from array import array
from collections.abc import Mapping
from contextlib import closing
from errno import EBADF, ENOENT, ENOTSOCK, ESRCH
from struct import pack

from lowsuper.core.base import bpf
from lowsuper.linux.files import closing_fd, suppress_errno
from lowsuper.linux.native import lib
from lowsuper.linux.pidfd import open_pidfd
lazy from lowsuper.core.spec.publish import PortProtocol

type HostPort = tuple[int, PortProtocol]

_SO_ATTACH_FILTER = 26
_SO_DETACH_FILTER = 27
_DISCARD = bpf.assemble([(bpf.RETURN, 0, 0, 0)])  # keep no byte of a packet


def switch(pid: int, is_open: Mapping[HostPort, bool]) -> None:
    """Open or close these ports. Connections that pasta has accepted continue.

    Raises:
        OSError: This process may not trace pasta, or filter its sockets.
    """
    # A closed port stays bound. Changing the set of ports restarts pasta; if a revert does not
    # bring the previous ones back, the user must restore the daemon's lines and apply again.
    with suppress_errno(ENOENT, ESRCH), closing_fd(open_pidfd(pid)) as pidfd:  # it has exited
        for number in os.listdir(f"/proc/{pid}/fd"):
            with (
                suppress_errno(EBADF, ENOTSOCK),
                closing(_copy_socket(pidfd, int(number))) as sock,
            ):
                port = _find_port(sock)
                if port is not None and port in is_open:
                    _set_filter(sock, is_open=is_open[port])


def _copy_socket(pidfd: int, number: int) -> socket.socket:
    fd = lib.lowsuper_pidfd_getfd(pidfd, number)
    if fd < 0:
        raise OSError(-fd, os.strerror(-fd))
    try:
        return socket.socket(fileno=fd)
    except OSError:
        os.close(fd)
        raise


def _find_port(sock: socket.socket) -> HostPort | None:
    """Return the port on which a socket awaits new clients, if any."""
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return None
    if sock.proto == socket.IPPROTO_UDP:
        return sock.getsockname()[1], "udp"
    if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
        return sock.getsockname()[1], "tcp"
    return None


def _set_filter(sock: socket.socket, *, is_open: bool) -> None:
    if is_open:
        with suppress_errno(ENOENT):  # it has no filter
            sock.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        return
    program = array("B", _DISCARD)
    address, _ = program.buffer_info()
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, pack("HP", 1, address))  # sock_fprog
