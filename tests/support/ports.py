"""Port numbers for servers that a test starts.

A port that bind(2) has selected can be given to any other socket once it is closed, including a
client's. These ports are therefore below the ephemeral range, and each xdist worker has its own.
"""

from __future__ import annotations

import os
import random
import socket
from collections import deque
from pathlib import Path

FIRST_PORT = 12000  # above the ports of common servers and of the examples
MIN_PORTS = 10000  # used even if the ephemeral range begins earlier
_recent: deque[int] = deque(maxlen=200)  # their servers may not have started yet


def _list_ports() -> range:
    first_ephemeral = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    return range(FIRST_PORT + worker, max(first_ephemeral, FIRST_PORT + MIN_PORTS), workers)


def _is_free(port: int) -> bool:
    try:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as probe:
                probe.bind(("", port))
    except OSError:
        return False
    return True


def free_port() -> int:
    """Return a port that is free for TCP and UDP, and was not returned recently."""
    ports = _list_ports()
    for _ in ports:
        # Not seeded: concurrent test runs and forked processes must select different ports.
        port = random.SystemRandom().choice(ports)
        if port not in _recent and _is_free(port):
            _recent.append(port)
            return port
    raise OSError(f"no free port in {ports}")
