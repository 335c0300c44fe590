"""Inspect the file descriptors of a running process.

A process can still hold temporary descriptors after it has logged an event or sent a response. A
test must therefore wait for the expected descriptors instead of asserting on a single snapshot.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable

from tests.support.masters import children_of, status_of
from tests.support.polling import attempts

IDLE_INTERVAL = 0.1


def read_fds(pid: int) -> dict[int, str]:
    """Return the target of each descriptor, omitting those that are closed during the scan."""
    targets = {}
    for name in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            targets[int(name)] = os.readlink(f"/proc/{pid}/fd/{name}")
    return targets


def wait_fds(pid: int, accept: Callable[[dict[int, str]], object]) -> dict[int, str]:
    """Poll `read_fds` until `accept` is true for the result, and return that result."""
    for _ in attempts(lambda: f"unexpected descriptors in {pid}: {targets}"):
        if accept(targets := read_fds(pid)):
            break
    return targets


def read_idle_fds(pid: int) -> dict[int, str]:
    """Return the descriptors once they are constant and the process and its children sleep."""
    previous = None

    def is_idle(targets: dict[int, str]) -> bool:
        nonlocal previous
        if not all(map(_is_sleeping, (pid, *children_of(pid)))):
            previous = None
            return False
        if targets == previous:
            return True
        previous = targets
        time.sleep(IDLE_INTERVAL)  # they must stay the same for this long
        return False

    return wait_fds(pid, is_idle)


def _is_sleeping(pid: int) -> bool:
    try:
        return status_of(pid)["State"].startswith("S")
    except FileNotFoundError, ProcessLookupError:
        return False
