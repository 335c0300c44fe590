"""Example tests. Run them with `pytest` or `pytest --lowsuper-vagrant`."""

from __future__ import annotations

import socket

import pytest

from lowsuper import Launched


def query(services: Launched, command: bytes) -> bytes:
    """Send a command to Redis and return the first line of its response."""
    with socket.create_connection((services.address, 6379), timeout=30) as redis:
        redis.sendall(command + b"\r\n")
        return redis.makefile("rb").readline().strip()


def test_outage(services: Launched) -> None:
    """Connections are refused while Redis is stopped. The plugin starts it again afterwards."""
    services.stop("redis")
    with pytest.raises(ConnectionRefusedError):
        query(services, b"PING")


def test_crash(services: Launched) -> None:
    """Redis is restarted after a crash, without its data."""
    assert query(services, b"INCR crashes") == b":1"
    run = services.status()["redis"].run
    services.signal("redis", "KILL")
    services.wait("redis", past={"redis": run}, timeout=60)
    assert query(services, b"INCR crashes") == b":1"
