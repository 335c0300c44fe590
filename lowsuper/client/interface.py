"""What the client's modules need from a connection. Only annotations use it: `typing` is slow."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

lazy from lowsuper.client.daemon import Daemon, Fields, Reasons

type ProgressCallback = Callable[[list[Daemon]], None]


class MasterClient(AbstractContextManager["MasterClient"], Protocol):
    """The part of `client.master.Client` that waits for a result."""

    name: str

    def status(self, names: Sequence[str] = ()) -> dict[str, Daemon]:
        """Return the status of the daemons, keyed by name."""

    def why(self, name: str) -> Reasons:
        """Return a daemon's status and recent history."""

    def open_another(self) -> MasterClient:
        """Return a second connection to the same master."""

    def close(self) -> None:
        """Close the connection."""

    def hello(self) -> dict[str, Any]:
        """Return the description of the master."""

    def listen(self, *, end: float | None = None) -> Iterator[str]:
        """Subscribe to the master's events."""

    def fileno(self) -> int:
        """Return the socket's file descriptor."""

    def drain(self) -> tuple[bool, bool]:
        """Discard pending stream data; return (data was pending, stream is still open)."""

    def request(self, do: str, *, names: Sequence[str]) -> dict[str, Any]:
        """Send a request and return the response."""

    def request_wait(self, fields: Fields, tell: ProgressCallback | None) -> Fields:
        """Send a `wait` request, and report the pending daemons every second."""


class OutputClient(Protocol):
    """The part of `client.master.Client` that reads a daemon's output."""

    def status(self, names: Sequence[str] = ()) -> dict[str, Daemon]:
        """Return the status of the daemons, keyed by name."""

    def request(self, do: str, **fields: Any) -> Fields:  # noqa: ANN401  # any JSON value
        """Send a request and return the response."""
