"""Automatic port allocation: `listen = 127.0.0.1:0` with `%(port:NAME)`, and `%(free-port:NAME)`.

Ports are allocated while the configuration is read, so later stages see only real port numbers.
"""

from __future__ import annotations

from lowsuper.config.read.expand import find_references
from lowsuper.config.read.requests import FindPort, RequestFailure
from lowsuper.core.base.record import Record
lazy from lowsuper.config.read.requests import RequestGenerator

PREFIX = "port:"
FREE_PREFIX = "free-port:"
RUN_DEFAULTS = {"run-address": "127.0.0.1", "run-dir": "/tmp"}  # noqa: S108  # as written in files
"""Default values of the placeholders that `lowsuper run` sets for each invocation."""
DEFAULT = "default:"
"""Name prefix for a placeholder's fallback value, used if the configuration sets none."""


class ResolvedPort(Record):
    """A `listen` value with its port resolved."""

    value: str  # with the allocated port substituted
    port: str  # "" if the address has no port
    failure: RequestFailure | None = None  # if set, `port` is a dummy to avoid further errors


def find_port(daemon: str, number: int, value: str) -> RequestGenerator[ResolvedPort]:
    """Resolve the port of a `listen` value, allocating a free port if it is 0.

    `number` is the position among the daemon's `listen` keys. It identifies the socket, so that a
    reload gets the same port.
    """
    address, blank, name = value.strip().partition(" ")
    host, colon, port = address.rpartition(":")
    if not colon or address[0] in "/@" or not port.isdecimal():
        return ResolvedPort(value, "")
    if int(port):
        return ResolvedPort(value, port)
    response = yield FindPort(f"{daemon} {number}", host)
    failure = response if isinstance(response, RequestFailure) else None
    port = "1" if failure else str(response)
    return ResolvedPort(f"{host}:{port}{blank}{name}", port, failure)


def find_free_ports(value: str, ports: dict[str, str]) -> RequestGenerator[RequestFailure | None]:
    """Add a port to `ports` for each `%(free-port:NAME)` in a value, unless that fails."""
    for begin, end in find_references(value, "%"):
        for name in value[begin + 2 : end - 1].split(" "):
            if name.startswith(FREE_PREFIX) and name not in ports:
                response = yield FindPort(name, None)
                if isinstance(response, RequestFailure):
                    return response
                ports[name] = str(response)
    return None


def complete_names(value: str, words: dict[str, str]) -> str:
    """Replace the placeholders that `words` defines inside each `%(free-port:NAME)` of a value."""
    for begin, end in reversed(find_references(value, "%")):
        inner = value[begin + 2 : end - 1]
        if FREE_PREFIX in inner:
            for name, word in words.items():
                inner = inner.replace(f"%({name})", word)
            value = f"{value[:begin]}%({inner}){value[end:]}"
    return value


def look_up(name: str, ports: dict[str, str]) -> str | None:
    """Return the value of a built-in placeholder, or None if there is no such placeholder.

    `ports` maps daemon and socket names, and the placeholders of free ports, to ports.
    """
    if name.startswith((PREFIX, FREE_PREFIX)):
        return ports.get(name.removeprefix(PREFIX))
    return RUN_DEFAULTS.get(name)
