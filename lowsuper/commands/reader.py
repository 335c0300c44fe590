"""End the subcommands that only watch once nothing reads their output.

A write would reveal that too, but a quiet daemon may never cause one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from select import POLLERR, POLLHUP, POLLIN, poll
from time import monotonic

from lowsuper.client import WaitTimeoutError
from lowsuper.client.connection import milliseconds_until
lazy from lowsuper.client import Client

STDOUT = 1


class WatchPoller:
    """Waits for input, or for the reader of standard output to go away."""

    def __init__(self) -> None:
        self._poller = poll()
        self._poller.register(STDOUT, POLLERR | POLLHUP)  # for a pipe and a socket, respectively

    def register(self, fd: int) -> None:
        """Wait for input on a descriptor too."""
        self._poller.register(fd, POLLIN)

    def unregister(self, fd: int) -> None:
        """Undo `register`."""
        self._poller.unregister(fd)

    def wait(self, timeout_ms: float | None) -> list[int]:
        """Return the readable descriptors, or raise BrokenPipeError if the reader has gone."""
        events = dict(self._poller.poll(timeout_ms))
        if events.get(STDOUT, 0) & ~POLLIN:
            raise BrokenPipeError
        return list(events)


@contextmanager
def until_reader_leaves() -> Iterator[None]:
    """Treat the loss of the reader as the normal end of a block.

    An endless stream has no other end, so it must not fail a pipeline under `set -o pipefail`.
    """
    try:
        yield
    except BrokenPipeError:
        poller = poll()
        poller.register(STDOUT, POLLERR | POLLHUP)
        if not poller.poll(0):
            raise  # the broken pipe is standard error


def read_stream(master: Client, deadline: float | None) -> Iterator[str]:
    """Yield the lines of a stream that has been requested, until the master closes it.

    Raises:
        BrokenPipeError: The reader of standard output has gone.
        WaitTimeoutError: The deadline has passed.
    """
    poller = WatchPoller()
    poller.register(master.fileno())
    while (lines := master.take_lines()) is not None:
        yield from lines
        poller.wait(poll_timeout(deadline))


def poll_timeout(deadline: float | None) -> float | None:
    """Return the milliseconds left until the deadline, or None if there is no deadline.

    Raises:
        WaitTimeoutError: The deadline has passed.
    """
    if deadline is not None and monotonic() >= deadline:
        raise WaitTimeoutError("timeout", "timed out")
    return milliseconds_until(deadline)
