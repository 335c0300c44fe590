"""`lowsuper wait --stable`: waits until daemons have stayed ready without a restart."""

from __future__ import annotations

from math import inf
from time import monotonic

from lowsuper.client.connection import WaitTimeoutError
from lowsuper.client.startup import EventWaiter

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.client import Client, Daemon
    from lowsuper.client.startup import ProgressCallback


def wait_stable(
    master: Client,
    names: Sequence[str],
    period: float,
    deadline: float | None,
    on_progress: ProgressCallback,
) -> dict[str, Daemon]:
    """Wait until all daemons have stayed ready for `period` seconds, and return their status.

    Raises:
        WaitTimeoutError: The deadline, a `time.monotonic` value, has passed.
        ClientError: A daemon can no longer become ready (code `failed`).
    """
    limit = inf if deadline is None else deadline
    interrupted: set[str] = set()
    while True:
        timeout = None if deadline is None else max(0.0, deadline - monotonic())
        before = master.wait(names, timeout=timeout, tell=on_progress)
        stable_at = monotonic() + period
        changed = _watch(master, before, min(stable_at, limit))
        if not changed and stable_at <= limit:
            return before
        interrupted.update(changed)
        if monotonic() >= limit:
            reason = f"{', '.join(sorted(interrupted))} did not stay ready"
            reason = reason if interrupted else "--timeout is too short"
            raise WaitTimeoutError("timeout", f"timed out waiting for a stable state: {reason}")


def _watch(master: Client, before: dict[str, Daemon], until: float) -> list[str]:
    """Return the first daemons that restart or cease to be ready, or [] if none does in time."""
    with EventWaiter(master, until, None, "") as waiter:
        while True:
            is_over = monotonic() >= until
            current = master.status()
            changed = [x for x, old in before.items() if not _is_same_run(old, current.get(x))]
            if changed or is_over:
                return changed
            try:
                waiter.wait([])
            except WaitTimeoutError:
                continue  # check once more


def _is_same_run(old: Daemon, new: Daemon | None) -> bool:
    return new is not None and new.ready and (new.run, new.pid) == (old.run, old.pid)
