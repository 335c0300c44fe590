"""The parts of `lowsuper wait` that the client performs: devices, and `--stable`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from time import monotonic

from lowsuper.client.connection import WaitTimeoutError
from lowsuper.client.startup import EventWaiter
from lowsuper.commands.devices import find_unavailable, format_devices
from lowsuper.commands.output import prefer_old_instances
lazy from lowsuper.client import Client, Daemon
lazy from lowsuper.client.interface import ProgressCallback


def time_left(deadline: float | None) -> float | None:
    """Return the seconds until a `time.monotonic` value, or None if there is no deadline."""
    return None if deadline is None else max(0.0, deadline - monotonic())


def wait_available(master: Client, devices: Sequence[str], deadline: float | None) -> None:
    """Wait until all these mounts and links are available.

    Raises:
        WaitTimeoutError: The deadline has passed.
    """
    if not devices:
        return
    with EventWaiter(master, deadline, None, "") as waiter:
        while missing := find_unavailable(master, devices):
            if time_left(deadline) == 0:
                reason = "; ".join(format_devices(missing).splitlines())
                raise WaitTimeoutError("timeout", f"timed out waiting for {reason}")
            with suppress(WaitTimeoutError):  # check once more
                waiter.wait([])


def wait_stable(
    master: Client,
    names: Sequence[str],
    devices: Sequence[str],
    period: float,
    deadline: float | None,
    *,
    on_progress: ProgressCallback,
) -> dict[str, Daemon]:
    """Wait until all daemons have stayed ready for `period` seconds, and return their status.

    The devices must stay available during that time.

    Raises:
        WaitTimeoutError: The deadline, a `time.monotonic` value, has passed.
        ClientError: A daemon can no longer become ready (code `failed`).
    """
    limit = inf if deadline is None else deadline
    interrupted: set[str] = set()
    while True:
        wait_available(master, devices, deadline)
        before = master.wait(names, timeout=time_left(deadline), tell=on_progress) if names else {}
        before = {each.name: each for each in prefer_old_instances([*before.values()]).values()}
        stable_at = monotonic() + period
        changed = _watch(master, before, devices, min(stable_at, limit))
        if not changed and stable_at <= limit:
            return before
        interrupted.update(changed)
        if monotonic() >= limit:
            reason = f"{', '.join(sorted(interrupted))} did not stay ready"
            reason = reason if interrupted else "--timeout is too short"
            raise WaitTimeoutError("timeout", f"timed out waiting for a stable state: {reason}")


def _watch(
    master: Client, before: dict[str, Daemon], devices: Sequence[str], until: float
) -> list[str]:
    """Return the first daemons or devices that are interrupted, or [] if none is in time."""
    with EventWaiter(master, until, None, "") as waiter:
        while True:
            is_over = monotonic() >= until
            current = master.status()
            changed = [x for x, old in before.items() if not _is_same_run(old, current.get(x))]
            changed += [each["name"] for each in find_unavailable(master, devices)]
            if changed or is_over:
                return changed
            try:
                waiter.wait([])
            except WaitTimeoutError:
                continue  # check once more


def _is_same_run(old: Daemon, new: Daemon | None) -> bool:
    return new is not None and new.ready and (new.run, new.pid) == (old.run, old.pid)
