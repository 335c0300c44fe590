"""Put relay processes between daemons and their logs.

A relay adds timestamps, and sends lines to syslog or the journal. It is started for each run, so
these features do not depend on the tee or the logger, which may be from an earlier release.

A relay also gives a daemon a pipe that it can open as /dev/stdout and /dev/stderr.
Opening those paths checks the permissions of the log again, may truncate it, and fails for a
socket. With a pipe and a relay process in between, the daemon needs no access to the log at all.
`log.reopen` selects the streams.
"""

from __future__ import annotations

import os
from errno import EAGAIN
from resource import RLIMIT_NOFILE, getrlimit

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.model import FILES_ONLY
from lowsuper.linux.native import lib
from lowsuper.log.drain import DrainTimeout
from lowsuper.log.relay import OutputRelays, only_option, wait_for_hangup
from lowsuper.log.reopen import is_confined

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection

    from lowsuper.core.base.units import Ns
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.log.relay import RelayArguments
    from lowsuper.process.plan import SpawnPlan

MAX_PER_DAEMON = 8  # relays of earlier runs accumulate while a log is stalled
MAX_REQUIRED_PER_DAEMON = 64  # likewise, for relays without which a daemon cannot start
FD_LIMIT_PER_RELAY = 12  # a relay takes three descriptors, and all relays a quarter of the limit
EXIT_TIMEOUT_MS = 250
SYSLOG_TIMEOUT = 32.0  # seconds; a relay gives up earlier, see `syslog_finish`
STALL_INTERVAL: Ns = 5 * SECOND  # the minimum time between two expired waits


class LogRelays(OutputRelays):
    """Relays that do not capture output for a probe."""

    _stalled_until: Ns = 0

    def select_processed(self, spec: DaemonSpec) -> dict[int, RelayArguments]:
        """Return the relay's arguments for each descriptor that needs timestamps or syslog."""
        survives = lib.LOWSUPER_RELAY_SURVIVES if spec.pidfile is not None else 0
        selected: dict[int, RelayArguments] = {}
        for target, log in ((1, spec.log), (2, spec.log_stderr or spec.log)):
            is_file = log is not None and log.kind == "file"
            has_stamps = is_file if spec.log_timestamps == FILES_ONLY else spec.log_timestamps
            options = survives | (lib.LOWSUPER_RELAY_STAMPS if has_stamps else 0)
            if log is not None and log.is_syslog:
                journal = lib.LOWSUPER_RELAY_JOURNAL if log.kind == "journal" else 0
                stderr = lib.LOWSUPER_RELAY_STDERR if target == 2 else 0
                address, port = log.host or os.path.abspath(log.path), str(log.port or "")
                selected[target] = str(options | journal | stderr), spec.name, address, port
            elif has_stamps and (log is None or log.kind != "null"):
                selected[target] = only_option(options)
        return selected

    def add(
        self, spec: DaemonSpec, plan: SpawnPlan, targets: Collection[int], opened: list[int]
    ) -> SpawnPlan:
        """Return a plan with pipes for `targets`. Optional ones are omitted if resources are low.

        Raises:
            OSError: A relay for timestamps, syslog or a separate root cannot be started.
        """
        self.flush(plan.name)  # keeps the output of a preceding command first
        processed = self.select_processed(spec)
        plain = () if spec.pidfile is None else only_option(lib.LOWSUPER_RELAY_SURVIVES)
        arguments = dict.fromkeys(targets, plain) | processed
        count = len(self.by_name.get(plan.name, ()))
        if processed or is_confined(spec):
            if count >= MAX_REQUIRED_PER_DAEMON:
                advice = "the output of earlier runs is still waiting for the log"
                raise KernelError("log", EAGAIN, plan.name, advice)
            pipes = self.open_pipes(plan, arguments, None, opened)
        elif (
            count >= MAX_PER_DAEMON
            or len(self.active) * FD_LIMIT_PER_RELAY >= getrlimit(RLIMIT_NOFILE)[0]
        ):
            return plan
        else:
            try:
                pipes = self.open_pipes(plan, arguments, None, opened)
            except OSError:
                return plan
        # Later entries take precedence. The earlier ones make an unusable log fail the start.
        return plan.replace(fds=(*plan.fds, *pipes))

    def flush(self, name: str) -> None:
        """Wait briefly until the output of a daemon's exited processes is in the log."""
        for relay in self.by_name.get(name, ()):
            if (
                relay.channel >= 0
                and self.loop.now() >= self._stalled_until
                and not relay.has_writer()
                and not wait_for_hangup(relay.channel, EXIT_TIMEOUT_MS)
            ):
                self._stalled_until = self.loop.now() + STALL_INTERVAL

    def wait_for_syslog(self, stop_requests: int) -> int:
        """Wait while the relays of exited daemons send to a receiver; they may die with the master.

        Return the number of stop requests, including those that arrived during the wait.
        """
        drain = DrainTimeout(stop_requests, SYSLOG_TIMEOUT)
        for relay in self.active:
            if any(relay.arguments[2:]) and not relay.has_writer():
                while relay.is_running() and drain.wait(None):
                    pass
        return drain.stop_requests

    def close(self) -> None:
        """Deliver the remaining output. A relay that still has a writer keeps running."""
        self.release_used()
        super().close()
