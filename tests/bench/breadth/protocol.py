"""A minimal client of the measured master, which costs almost nothing itself."""

from __future__ import annotations

import json
import socket
from typing import Self

from tests.bench.breadth.processes import TIMEOUT, StepError

SOCKET = "run/b.sock"


class Connection:
    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        try:
            self._socket.connect(SOCKET)
        except OSError:
            self._socket.close()
            raise
        self._socket.settimeout(TIMEOUT)
        self.lines = self._socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.lines.close()
        self._socket.close()

    def send(self, verb: str, **fields: object) -> None:
        self._socket.sendall(json.dumps({"do": verb, **fields}).encode() + b"\n")

    def ask(self, verb: str, **fields: object) -> bytes:
        self.send(verb, **fields)
        return self.lines.readline()


def request(verb: str, **fields: object) -> bytes:
    """Return the response to a request that must succeed."""
    with Connection() as connection:
        line = connection.ask(verb, **fields)
    if b'"ok":true' not in line[:40]:
        raise StepError(line[:200].decode())
    return line


def repeat_request(count: int, verb: str, **fields: object) -> None:
    for _ in range(count):
        request(verb, **fields)


def read_field(key: str, *names: str) -> dict[str, int]:
    """Return a field of the status of some daemons, or of all."""
    daemons = json.loads(request("status", names=names))["daemons"]
    return {each["name"]: each[key] for each in daemons}


def wait_all() -> None:
    request("wait", names=["*"])


def scrape(path: str, question: bytes = b"") -> None:
    """Read the whole answer of a statistics socket."""
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(TIMEOUT)
        client.connect(path)
        client.sendall(question)
        while client.recv(1 << 20):
            pass
