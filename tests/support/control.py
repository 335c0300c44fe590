"""A control socket client that is independent of lowsuper's client library."""

from __future__ import annotations

import contextlib
import json
import socket
from pathlib import Path

from lowsuper.control.discovery import connect
from tests.support.masters import DEADLINE
from tests.support.polling import attempts
from tests.support.pure.schema import validate


def socket_of(masters, name: str = "test") -> str:
    """Return the control socket path of a master started by `Masters`."""
    return str(masters.runtime / f"{name}.sock")


def wait_listening(path: str | Path) -> str:
    """Wait until a Unix socket accepts connections. Its file exists slightly earlier.

    Returns the path, for `Client`.
    """
    for _ in attempts(f"no process listens on {path}"):
        with contextlib.suppress(FileNotFoundError, ConnectionRefusedError):
            connect(str(path)).close()
            break
    return str(path)


RESPONSE_SCHEMAS = {
    **dict.fromkeys(("start", "stop", "restart", "try-restart", "reset-failed"), "asked"),
    **dict.fromkeys(("disable", "enable"), "asked"),
    "attach": "attach",
    "reexec": "hello",
    **{
        verb: verb for verb in ("hello", "status", "wait", "why", "diff", "apply", "logs", "starts")
    },
    "signal": "named",
}
"""The schema definition of the response to each request. Default: "done"."""


class Client:
    """A control connection that validates requests and responses against the schema."""

    def __init__(self, path: str):
        self.socket = socket.socket(fileno=connect(path).detach())
        # Generous, for many clients on a busy host; this only has to catch a hung master.
        self.socket.settimeout(3 * DEADLINE)
        self._file = self.socket.makefile("rb")

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_) -> None:
        self._file.close()
        self.socket.close()

    def send(self, data: bytes) -> None:
        with contextlib.suppress(BrokenPipeError):  # the master may have sent an error first
            self.socket.sendall(data)

    def next(self) -> dict | None:
        """Return the next JSON message, or None at EOF."""
        line = self._file.readline()
        return json.loads(line) if line else None

    def ask(self, verb: str, *names: str, **fields) -> dict:
        request = {"do": verb, **fields}
        if names:
            request["names"] = list(names)
        self.send(json.dumps(request).encode() + b"\n")
        try:
            response = self.next()
        except TimeoutError as error:
            error.add_note(f"no response to {request}")
            raise
        assert response is not None, f"no response to {request}"
        if response["ok"]:
            validate(request, "request")
            kind = "shutdown" if "waiting" in response else RESPONSE_SCHEMAS.get(verb, "done")
            validate(response, kind)
        else:
            validate(response, "error")
        return response

    def done(self, verb: str, *names: str, **fields) -> dict:
        """Send a request, assert that it succeeds and return the response."""
        response = self.ask(verb, *names, **fields)
        assert response["ok"] is True, response
        assert response["schema"] == 1
        return response

    def refused(self, verb: str, *names: str, **fields) -> tuple[str, str]:
        """Send a request, assert that it fails and return the error code and message."""
        response = self.ask(verb, *names, **fields)
        assert response["ok"] is False, response
        return response["error"], response["message"]

    def daemon(self, name: str) -> dict:
        """Return a daemon's entry in the `status` response."""
        (response,) = self.done("status", name)["daemons"]
        return response

    def wait(self, goal: str, *names: str, **fields) -> list[dict]:
        return self.done("wait", *names, **{"for": goal, **fields})["daemons"]

    def until(self, event: str, **wanted) -> dict:
        """Read the event stream until an event has this type and these fields."""
        while (response := self.next()) is not None:
            validate(response, "event")
            if response["event"] == event and wanted.items() <= response.items():
                return response
        raise AssertionError(f"the stream closed before event {event}")
