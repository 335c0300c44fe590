"""Name the daemons that keep `wait --all` waiting because an operator has stopped them."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from time import monotonic

from lowsuper.client import ClientError
lazy from lowsuper.client import Client, Daemon
lazy from lowsuper.client.interface import ProgressCallback
lazy from lowsuper.commands.progress import ProgressLine
lazy from lowsuper.commands.subcommands import Invocation

NOTICE_DELAY = 10.0  # seconds; a script may be about to start the daemon


def make_wait_reporter(
    call: Invocation, master: Client, progress: ProgressLine
) -> ProgressCallback:
    """Return the function that reports the pending daemons of `wait`."""
    may_hang = call.has("all") and not call.has("timeout") and not call.has("stopped")
    return OperatorStops(master, progress).show_daemons if may_hang else progress.show_daemons


class OperatorStops:
    """Adds a notice for each such daemon to the progress messages, even with --quiet."""

    def __init__(self, master: Client, progress: ProgressLine) -> None:
        """Start the delay."""
        self._master = master
        self._progress = progress
        self._due_at = monotonic() + NOTICE_DELAY
        self._examined: set[str] = set()  # the suspects of the previous call
        self._reported: set[str] = set()

    def show_daemons(self, pending: Sequence[Daemon]) -> None:
        """Report the daemons that are still pending. Called about once per second."""
        if monotonic() >= self._due_at:
            suspects = {each.name for each in pending if each.state == "stopped"}
            suspects.update(name for each in pending for name in each.blocked_by)
            for name in sorted(suspects - self._examined - self._reported):
                with suppress(ClientError, OSError):  # the wait matters more
                    self._examine(name)
            self._examined = suspects
        self._progress.show_daemons(pending)

    def _examine(self, name: str) -> None:
        with self._master.open_another() as master:  # the first connection is waiting
            reasons = master.why(name)
        if reasons.operator_stop:
            self._reported.add(name)
            self._progress.print_error(f"still waiting for {name}: {reasons.decision}")
