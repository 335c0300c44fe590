"""Poll for conditions that no event or descriptor reports."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

lazy from tests.support.masters import Master

DEADLINE = 20.0
"""Default timeout in seconds; generous because test hosts may be busy."""


def attempts(
    failure: str | Callable[[], object], timeout: float = DEADLINE, interval: float = 0.01
) -> Iterator[None]:
    """Yield at intervals until the caller leaves the loop; fail the test after the timeout.

    `failure` is the error message, or a function that returns it. The last attempt begins after the
    timeout, so that a stall of the host does not fail the test.
    """
    deadline = time.monotonic() + timeout
    while True:
        is_last = time.monotonic() >= deadline
        yield
        if is_last:
            raise AssertionError(failure() if callable(failure) else failure)
        time.sleep(interval)


def wait_until[T](
    condition: Callable[[], T],
    failure: str = "the condition is still false",
    timeout: float = DEADLINE,
    master: Master | None = None,
) -> T:
    """Return the first true result of `condition`, reading the output of `master` meanwhile."""
    for _ in attempts(lambda: f"{failure}\n{master.text}" if master else failure, timeout):
        if result := condition():
            break
        if master:
            master.drain()
    return result


def retry[T](function: Callable[[], T], *errors: type[Exception], timeout: float = DEADLINE) -> T:
    """Call a function until it raises none of `errors`, and return its result."""
    seen: list[Exception] = []
    for _ in attempts(lambda: f"timed out; last error: {seen[-1]!r}", timeout):
        try:
            result = function()
            break
        except errors as error:
            seen.append(error)
    return result
