"""Report the daemons that a stop, start or restart affects because they require the named ones.

The report goes to standard error, and never affects the exit status.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from time import monotonic

from lowsuper.client import ClientError
from lowsuper.client.dependents import find_dependents, is_coming_up, with_requirements
from lowsuper.client.startup import EventWaiter
from lowsuper.commands import screen
from lowsuper.commands.output import format_daemon
from lowsuper.commands.progress import ProgressLine
from lowsuper.commands.subcommands import print_error
lazy from lowsuper.client import Client, Daemon
lazy from lowsuper.commands.subcommands import Invocation

RETURN_TIMEOUT = 10.0  # seconds for which a restart on a terminal waits for the dependents


class Dependents:
    """Compares the dependents of the named daemons before and after a request."""

    def __init__(self, call: Invocation, master: Client) -> None:
        """Record the dependents that are running. Call this before the request."""
        self._call = call
        self._master = master
        self._deadline = call.deadline
        self._before: dict[str, Daemon] = {}
        self._stopped: list[str] = []
        try:
            daemons = master.status()
            named = master.status(call.names) if any(x.requires for x in daemons.values()) else {}
        except ClientError as error:
            if error.code not in ("not-permitted", "not-possible", "unknown-name"):
                raise
            return
        found = find_dependents(daemons.values(), named)
        self._before = {n: x for n, x in daemons.items() if n in found and _is_launched(x)}

    def list_stopping(self) -> list[Daemon]:
        """Return the dependents that are still stopping, for which the named daemons must wait."""
        if self._before:
            with suppress(ClientError), self._master.open_another() as master:
                daemons = master.status().values()
                return [x for x in daemons if x.name in self._before and x.state == "stopping"]
        return []

    def report_stopped(self) -> None:
        """Name the dependents that the request has taken down."""
        if not self._before:
            return
        # An interrupted request may have left the connection unusable.
        with suppress(ClientError), self._master.open_another() as master:
            after = master.status()
            running = {
                (x.name, x.pid or x.run)  # a program that has forked has no pid
                for x in after.values()
                if _is_launched(x) and x.state != "stopping"
            }
            gone = [n for n, old in self._before.items() if (n, old.pid or old.run) not in running]
            # With --no-block, a daemon may still be waiting for its own dependents to stop.
            found = {*gone}
            if self._call.has("no-block"):
                found = with_requirements(self._before.values(), gone)
            self._stopped = [name for name in self._before if name in found]
        if self._stopped:
            print_error(f"dependents stopped too: {', '.join(self._stopped)}")

    def report_return(self) -> None:
        """Show the states of the stopped dependents. A script is not kept waiting for them."""
        if not self._stopped:
            return
        if screen.is_terminal(1) and screen.is_terminal(2):
            self._wait()
        with suppress(ClientError):
            for each in self._query():
                print_error(format_daemon(each))

    def _wait(self) -> None:
        end = monotonic() + RETURN_TIMEOUT
        end = min(end, self._deadline or end)
        with (
            suppress(ClientError, KeyboardInterrupt),
            ProgressLine(self._call) as progress,
            EventWaiter(self._master, end, progress.show_daemons, "") as waiter,
        ):
            while pending := [each.name for each in self._query() if is_coming_up(each)]:
                waiter.wait(pending)

    def _query(self) -> list[Daemon]:
        daemons = self._master.status()
        return [daemons[name] for name in self._stopped if name in daemons]


def report_starting(master: Client, names: Collection[str]) -> None:
    """Show the dependents that are only now coming up, although the named daemons are ready."""
    with suppress(ClientError):
        daemons = master.status().values()
        found = find_dependents(daemons, names)
        for each in daemons:
            is_pending = is_coming_up(each) or each.state == "backoff"
            if each.name in found and is_pending and each.next_run is None:  # a job is never ready
                print_error(format_daemon(each))


def _is_launched(daemon: Daemon) -> bool:
    """Return whether a daemon may have processes. After a fork, its pid can be unknown."""
    return bool(daemon.pid) or daemon.is_active or (daemon.smart and daemon.state == "starting")
