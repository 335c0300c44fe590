"""Reports OOM kills among the processes of running daemons.

memory.events includes the counters of descendants, so one descriptor covers a whole instance.
"""

from __future__ import annotations

import os

from lowsuper.cgroup.leaf import PAGE
from lowsuper.core.base.units import SECOND
from lowsuper.core.report.log_events import ProcessOomKilled
from lowsuper.linux.loop import URGENT
from lowsuper.linux.native import move_high
lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.master.context import MasterContext
lazy from lowsuper.master.daemons.run_table import RunTable

INTERVAL = SECOND // 10  # a rate limit, since the file also changes whenever memory is reclaimed


class OomWatch:
    """Watches the master's cgroup tree, and those in which it has adopted daemons."""

    def __init__(self, context: MasterContext, table: RunTable) -> None:
        self._loop = context.loop
        self._log_event = context.log_event
        self._table = table
        self._kills: dict[str, bytes] = {}  # the last counters of each watched tree

    def cover(self, leaf: LeafCgroup) -> None:
        """Watch the tree that contains a daemon's cgroup, unless it is watched already."""
        tree = leaf.path.rsplit("/", 2)[0]
        if tree in self._kills:
            return
        try:
            fd = os.open("../../memory.events", os.O_RDONLY, dir_fd=leaf.directory_fd)
        except OSError:
            return  # the memory controller is not enabled
        self._kills[tree] = b""
        self._watch(tree, move_high(fd))

    def _watch(self, tree: str, fd: int) -> None:
        self._loop.watch(fd, URGENT, lambda: self._on_change(tree, fd))

    def _on_change(self, tree: str, fd: int) -> None:
        self._loop.unwatch(fd)
        try:
            kills = os.pread(fd, PAGE, 0).partition(b"oom_kill")[2]
        except OSError:  # the tree or its controller was removed
            del self._kills[tree]
            os.close(fd)
            return
        at = self._loop.now() + INTERVAL
        self._loop.set_timer(("oom", tree), at, lambda: self._watch(tree, fd))
        if kills != self._kills[tree]:
            self._kills[tree] = kills
            for name, run in self._table.current.items():
                if not run.over and run.leaf is not None and (count := run.leaf.take_oom_kills()):
                    self._log_event(ProcessOomKilled(name, count, run.leaf.find_oom()))
