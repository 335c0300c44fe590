"""Requests to another process, as JSON lines; `agent.serve` is the other side."""

from __future__ import annotations

from contextlib import suppress
from json import dumps, loads  # a test that patches the module does not affect these names
from threading import Lock
lazy from typing import Any

from lowsuper.client.launch import LaunchError
from lowsuper.linux.primitives import _socket
from lowsuper.pytest_remote.agent import RESPONSE_PREFIX


class MachineError(LaunchError):
    """The machine cannot be reached, or its daemons cannot be made available on the host."""

    def __init__(self, message: str) -> None:
        """Store the message."""
        super().__init__("machine", message)

    def __reduce__(self) -> tuple[object, ...]:
        """See `ClientError`, whose constructor has other arguments."""
        return type(self), (self.message,), vars(self)


class Channel:
    """Sockets for the standard input and output of a subprocess.

    Unlike a pipe, a socket can be shut down even if a forked test process has inherited it. The
    methods of `_socket.socket` cannot be patched.
    """

    def __init__(self) -> None:
        """Create the sockets. Pass `child_fds` to the subprocess, then call `close_child_fds`."""
        # With one socket for both directions, the subprocess could not close only its output.
        self._requests, stdin = _socket.socketpair()
        self._responses, stdout = _socket.socketpair()
        for each in (self._requests, self._responses, stdin, stdout):
            each.settimeout(None)  # override socket.setdefaulttimeout()
        self._child_sockets = stdin, stdout
        self.child_fds = stdin.fileno(), stdout.fileno()
        self._lock = Lock()
        self._count = 0
        self._buffer = b""
        self.has_responded = False

    def close_child_fds(self) -> None:
        """Close this process's copies of `child_fds`."""
        for each in self._child_sockets:
            each.close()

    def send(self, data: bytes) -> None:
        """Send raw data. If the other process has exited, `call` reports that."""
        with suppress(ConnectionError):
            self._requests.sendall(data)

    def call(self, method: str, **arguments: object) -> Any:  # noqa: ANN401  # decoded JSON
        """Call a method in the other process and return its result. This is thread-safe.

        Raises:
            LaunchError: The method failed.
            EOFError: The other process has exited.
        """
        with self._lock:
            self._count += 1
            self.send(dumps([self._count, method, arguments]).encode() + b"\n")
            while True:
                line = self._read_line()
                if not line.startswith(RESPONSE_PREFIX):
                    continue
                self.has_responded = True
                response = loads(line.removeprefix(RESPONSE_PREFIX))
                if response["number"] != self._count:
                    continue  # the response to an interrupted call
                if "error" in response:
                    raise LaunchError(*response["error"])
                return response["result"]

    def _read_line(self) -> bytes:
        while b"\n" not in self._buffer:
            data = b""
            with suppress(ConnectionError):
                data = self._responses.recv(1 << 16)
            if not data:
                raise EOFError
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line

    def hang_up(self) -> None:
        """Send end of file, on which the other process cleans up and exits."""
        with suppress(OSError):
            self._requests.shutdown(_socket.SHUT_WR)

    def close(self) -> None:
        """Wait for end of file from the other process, and close the sockets."""
        try:
            with suppress(EOFError):
                while True:
                    self._read_line()
        finally:
            self._requests.close()
            self._responses.close()
