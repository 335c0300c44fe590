"""Find out whether a syslog receiver is there, without sending it anything and without blocking."""

from __future__ import annotations

import os
import sys
from contextlib import closing, suppress
from errno import EPROTOTYPE
from select import POLLOUT

from lowsuper.linux import discard, sockdiag
from lowsuper.linux.files import closing_fd
from lowsuper.linux.local_files import LocalFiles
from lowsuper.linux.native import poll_fd
from lowsuper.linux.primitives import _socket
from lowsuper.process.backlog import open_sock_diag
lazy from lowsuper.linux.paths import pathpolicy

_ANY4 = bytes(4)
_ANY6 = bytes(16)
_MAPPED_PREFIX = bytes(10) + b"\xff\xff"  # see ipv6(7)


def is_listening(address: str, port: str) -> bool:
    """Return whether a path, or a host with a UDP port, is known to accept a line now."""
    with suppress(OSError):
        return _is_bound(address, int(port)) if port else _accepts(address)
    return False


def _accepts(path: str) -> bool:
    with closing(LocalFiles()) as files:  # the master must not wait for a file server
        if files.stat(path) is None:
            return False
    with closing_fd(pathpolicy.open_path(path, "write", os.O_PATH)) as fd:
        for kind in (_socket.SOCK_DGRAM, _socket.SOCK_STREAM):
            probe = _socket.socket(_socket.AF_UNIX, kind | _socket.SOCK_NONBLOCK)
            try:
                if (errno := probe.connect_ex(f"/proc/self/fd/{fd}")) != EPROTOTYPE:
                    return not errno and bool(poll_fd(probe.fileno(), POLLOUT, 0))
            finally:
                discard.close_connection(probe)
    return False


def _is_bound(host: str, port: int) -> bool:
    """Look for a socket on a loopback address. Only a line could test another host."""
    host = "127.0.0.1" if host == "localhost" else host  # the relay prefers IPv4
    if host == "::1":
        wanted = {_socket.inet_pton(_socket.AF_INET6, host), _ANY6}
        return bool(_list_addresses("udp6", port) & wanted)
    if not host.startswith("127."):
        return False
    address = _socket.inet_pton(_socket.AF_INET, host)
    if _list_addresses("udp", port) & {address, _ANY4}:
        return True
    bound = _list_addresses("udp6", port)
    if _MAPPED_PREFIX + address in bound:  # as by a Java program
        return True
    return _ANY6 in bound and not _is_ipv6_only(port)


def _list_addresses(table: str, port: int) -> set[bytes]:
    """Return the local addresses with this port in a table of proc_net(5)."""
    with open(f"/proc/self/net/{table}", encoding="ascii") as file:
        file.readline()
        pairs = [line.split()[1].split(":") for line in file]
    return {_decode(address) for address, number in pairs if int(number, 16) == port}


def _is_ipv6_only(port: int) -> bool:
    """Return whether the socket on [::] is known to refuse IPv4. A sandbox may forbid the query."""
    with suppress(OSError), open_sock_diag() as netlink:
        found = sockdiag.list_bound(netlink, _socket.AF_INET6, port, "udp")
        return {is_v6_only for address, is_v6_only, _ in found if address == _ANY6} == {True}
    return False


def _decode(text: str) -> bytes:
    """Return an address of proc_net(5), which consists of words in the host's byte order."""
    words = (int(text[at : at + 8], 16) for at in range(0, len(text), 8))
    return b"".join(word.to_bytes(4, sys.byteorder) for word in words)
