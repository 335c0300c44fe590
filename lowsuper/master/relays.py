"""Give daemons output pipes that they can open as /dev/stdout and /dev/stderr.

Opening those paths checks the permissions of the log again, may truncate it, and fails for a
socket. With a pipe and a relay process in between, the daemon needs no access to the log at all.
`log.reopen` selects the streams.
"""

from __future__ import annotations

from resource import RLIMIT_NOFILE, getrlimit
from select import poll

from lowsuper.core.base.units import SECOND
from lowsuper.log.relay import OutputRelays

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection

    from lowsuper.core.base.units import Ns
    from lowsuper.process.plan import SpawnPlan

MAX_PER_DAEMON = 8  # relays of earlier runs accumulate while a log is stalled
FD_LIMIT_PER_RELAY = 12  # a relay takes three descriptors, and all relays a quarter of the limit
EXIT_TIMEOUT_MS = 250
STALL_INTERVAL: Ns = 5 * SECOND  # the minimum time between two expired waits


class LogRelays(OutputRelays):
    """Relays that only copy output, without capturing it for a probe."""

    _stalled_until: Ns = 0

    def add(self, plan: SpawnPlan, targets: Collection[int], opened: list[int]) -> SpawnPlan:
        """Return a plan with pipes for `targets`, or the same plan if resources are scarce."""
        self.flush(plan.name)  # keeps the output of a preceding command first
        if (
            len(self.active) * FD_LIMIT_PER_RELAY >= getrlimit(RLIMIT_NOFILE)[0]
            or sum(each.name == plan.name for each in self.active) >= MAX_PER_DAEMON
        ):
            return plan
        try:
            pipes = self._open_pipes(plan, targets, None, opened)
        except OSError:
            return plan
        # Later entries take precedence. The earlier ones make an unusable log fail the start.
        return plan.replace(fds=(*plan.fds, *pipes))

    def flush(self, name: str) -> None:
        """Wait briefly until the output of a daemon's exited processes is in the log."""
        for relay in self.active:
            if (
                relay.name == name
                and relay.channel >= 0
                and self.loop.now() >= self._stalled_until
                and _wait_for_hangup(relay.source, 0)
                and not _wait_for_hangup(relay.channel, EXIT_TIMEOUT_MS)
            ):
                self._stalled_until = self.loop.now() + STALL_INTERVAL

    def close(self) -> None:
        """Deliver the remaining output. A relay that still has a writer keeps running."""
        for relay in tuple(self.active):
            if not _wait_for_hangup(relay.source, 0):
                relay.close()
        super().close()


def _wait_for_hangup(fd: int, timeout_ms: int) -> bool:
    poller = poll()
    poller.register(fd, 0)
    return bool(poller.poll(timeout_ms))
