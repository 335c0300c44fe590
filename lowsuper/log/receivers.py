"""Find out whether a syslog receiver is there, without sending it anything and without blocking."""

from __future__ import annotations

import os
import sys
from contextlib import closing, suppress
from errno import EPROTOTYPE
from select import POLLOUT

from lowsuper.linux import discard
from lowsuper.linux.files import closing_fd
from lowsuper.linux.local_files import LocalFiles
from lowsuper.linux.native import poll_fd
from lowsuper.linux.paths import pathpolicy
from lowsuper.linux.primitives import _socket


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
        wanted = {_socket.inet_pton(_socket.AF_INET6, host), bytes(16)}
    elif host.startswith("127."):
        wanted = {_socket.inet_pton(_socket.AF_INET, host), bytes(4), bytes(16)}
    else:
        return False
    for table in ("udp", "udp6"):
        with open(f"/proc/self/net/{table}", encoding="ascii") as file:
            file.readline()
            for line in file:
                address, _, number = line.split()[1].partition(":")
                if int(number, 16) == port and _decode(address) in wanted:
                    return True
    return False


def _decode(text: str) -> bytes:
    """Return an address of proc_net(5), which consists of words in the host's byte order."""
    words = (int(text[at : at + 8], 16) for at in range(0, len(text), 8))
    return b"".join(word.to_bytes(4, sys.byteorder) for word in words)
