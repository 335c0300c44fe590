"""Exchanges between the two ends of a TCP connection. Each raises an error if data is lost."""

from __future__ import annotations

import os
import socket
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

BLOCK = 1_000_000


def transfer(sender: socket.socket, receiver: socket.socket, megabytes: int) -> None:
    """Send random data and a half-close, and compare the checksums."""

    def send() -> int:
        block = os.urandom(BLOCK)
        checksum = 0
        for _ in range(megabytes):
            sender.sendall(block)
            checksum = zlib.crc32(block, checksum)
        sender.shutdown(socket.SHUT_WR)
        return checksum

    with ThreadPoolExecutor(1) as thread:
        sent = thread.submit(send)
        checksum = 0
        while data := receiver.recv(65536):
            checksum = zlib.crc32(data, checksum)
        assert checksum == sent.result()


def greet(client: socket.socket, server: socket.socket) -> None:
    """The server speaks first, as in SMTP."""
    for sender, receiver in ((server, client), (client, server)):
        sender.send(b"hello")
        assert receiver.recv(9) == b"hello"


def half_close(client: socket.socket, server: socket.socket) -> None:
    """A reply that exceeds the socket buffers follows the end of the request."""
    transfer(client, server, 1)
    transfer(server, client, 12)


def fill(sender: socket.socket) -> None:
    """Send until all buffers on the way are full."""
    timeout = sender.gettimeout()
    sender.settimeout(0.1)
    with suppress(TimeoutError):
        for _ in range(200):
            sender.sendall(bytes(BLOCK))
        raise AssertionError("the buffers are not bounded")
    sender.settimeout(timeout)


def reject_upload(client: socket.socket, server: socket.socket) -> None:
    """The server replies and closes without reading the request, as with HTTP 413."""
    fill(client)
    server.send(b"too large")
    server.close()
    with suppress(ConnectionError):
        client.sendall(bytes(20 * BLOCK))
    assert client.recv(99) == b"too large"
