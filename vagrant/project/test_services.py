"""Example tests. Run them with `pytest` or `pytest --lowsuper-vagrant`."""

from __future__ import annotations

import socket

import pytest

from lowsuper import ClientError, Launched


def query(services: Launched, command: bytes) -> bytes:
    """Send a command to Redis and return the first line of its response."""
    with socket.create_connection((services.address, 6379), timeout=30) as redis:
        redis.sendall(command + b"\r\n")
        return redis.makefile("rb").readline().strip()


@pytest.fixture(autouse=True)
def empty_redis(services: Launched) -> None:
    """Delete the data of earlier tests and, with --lowsuper-reuse, of earlier runs."""
    assert query(services, b"FLUSHALL") == b"+OK"
    assert query(services, b"SAVE") == b"+OK"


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


def test_password(services: Launched) -> None:
    """Redis has other settings within the block."""
    command = "redis-server --bind %(run-address) --save '' --requirepass secret"
    with services.override("redis", command=command):
        assert query(services, b"PING").startswith(b"-NOAUTH")
    assert query(services, b"PING") == b"+PONG"


def test_replication(services: Launched) -> None:
    """Redis connects to a mock server in the test."""
    with socket.create_server(("127.0.0.1", 0)) as mock:
        mock.settimeout(60)
        port = mock.getsockname()[1]
        with services.expose(port):
            query(services, b"REPLICAOF 127.0.0.1 %d" % port)
            with mock.accept()[0] as replica:
                greeting = replica.recv(99)
            query(services, b"REPLICAOF NO ONE")
    assert b"PING" in greeting


def test_snapshot(services: Launched) -> None:
    """The test reads a file that Redis has written."""
    assert query(services, b"SAVE") == b"+OK"
    snapshot = services.fetch(f"{services.directory}/dump.rdb")
    assert snapshot.read_bytes().startswith(b"REDIS")


def test_reboot(services: Launched) -> None:
    """Only saved data survives a reboot. Locally, just the daemons are restarted."""
    assert query(services, b"INCR boots") == b":1"
    assert query(services, b"SAVE") == b"+OK"
    assert query(services, b"INCR boots") == b":2"
    try:
        services.reboot()
    except ClientError as error:
        if error.code != "not-possible":
            raise
        pytest.skip(error.message)  # a container, or a machine that several workers share
    assert query(services, b"INCR boots") == b":2"
