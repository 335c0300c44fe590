"""Holds the runs that have outlived their main process; `core.master.kept` decides on them."""

from __future__ import annotations

from contextlib import suppress

from lowsuper.core.base.aliases import make_alias
from lowsuper.core.base.signals import SIGCONT, SIGKILL
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.linux.holders import describe_processes
lazy from lowsuper.master.context import MasterContext
lazy from lowsuper.master.daemons.run_table import RunTable
lazy from lowsuper.master.daemons.signaller import RunSignaller


class KeptRuns:
    """Performs the actions on `RunTable.kept`."""

    def __init__(self, context: MasterContext, table: RunTable, signaller: RunSignaller) -> None:
        self._context = context
        self._table = table
        self._signaller = signaller

    def keep(self, name: str, run: RunId) -> None:
        """Set a daemon's current run aside, so that the next one can start."""
        daemon_run = self._table.current.get(name)
        if daemon_run is None or daemon_run.run != run or daemon_run.over:
            return  # the report of its end is already queued
        self._table.kept[make_alias(name, run)] = self._table.current.pop(name)
        if self._context.monitor is not None:
            self._context.monitor.forget(name, daemon_run)
        self._context.log.inform(f"{name}: leaving its other processes running (keep_children)")

    def signal(self, name: str, run: RunId, signal: int) -> None:
        """Signal all processes of a kept run, even those that are suspended."""
        alias = make_alias(name, run)
        if signal == SIGKILL:
            self._signaller.kill(alias, run)
        elif signal:
            self._signaller.signal(alias, run, signal)
            self._signaller.signal(alias, run, SIGCONT)

    def release(self, name: str, run: RunId) -> None:
        """Stop tracking a kept run whose processes survive SIGKILL."""
        if (daemon_run := self._table.kept.get(make_alias(name, run))) is not None:
            self._table.defer_release(daemon_run)

    def describe_leftovers(self, name: str) -> str:
        """Name the processes of a daemon's current run, or return "" if none is visible."""
        daemon_run = self._table.current.get(name)
        with suppress(OSError):
            if daemon_run is not None and not daemon_run.over:
                return describe_processes(daemon_run.members())
        return ""

    def count_processes(self, name: str) -> int:
        """Return the number of a daemon's kept processes."""
        count = 0
        for each in self._table.list_kept(name):
            members = []
            with suppress(OSError):
                members = each.members()
            count += max(1, len(members))  # /proc may hide them
        return count
