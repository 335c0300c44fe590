"""Runs `on-failure` for the problems that last; `core.report.problem_alerts` selects them.

Whatever wakes the master may have begun or ended a problem, so a review follows all activity. The
review itself is no activity, so an idle master stays asleep.
"""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial

from lowsuper.core.report.problem_alerts import review_delay
from lowsuper.linux.local_files import LocalFiles
from lowsuper.master.problems import ProblemFinder
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.linux import inotify, listener
lazy from lowsuper.master.master import MasterProcess

TIMER = "problems"


# An idle master notices only at its next event or request that a running daemon's share hangs, or
# that a signal has stopped a daemon that was adopted or has `ns_pid`.
class ProblemReviewer:
    """Decides when the master looks at its own list of problems."""

    def __init__(self, master: MasterProcess) -> None:
        self._master = master
        self._loop = master.loop
        self._finder = ProblemFinder(master.context, master.runs.signaller.is_suspended)
        self._due_at: Ns | None = None
        self._handled = 0  # `Supervisor.handled` at the last review
        self._socket_watches: dict[str, int] = {}  # by path

    def on_settled(self) -> None:
        """Review the problems if that is due, or else make sure that it soon is."""
        now = self._loop.now()
        if self._due_at is not None and now >= self._due_at:
            self._due_at = None
            self._review(now)
        else:
            self._schedule(now + review_delay(len(self._master.spec.daemons)))

    def _schedule(self, at: Ns) -> None:
        if self._due_at is None or at < self._due_at:
            self._due_at = at
            self._loop.set_timer(TIMER, at, lambda: None)  # `on_settled` follows

    def _review(self, now: Ns) -> None:
        master = self._master
        # The response of a share wakes the master, and must not cause another request.
        if self._handled != master.supervisor.handled:
            self._handled = master.supervisor.handled
            self._finder.probe_shares()
        self._watch_sockets()
        refusal = None if master.file_check is None else master.file_check.fault
        facts = self._finder.collect(None, master.devices, refusal)
        commands = master.runs.get_commands()
        due, next_at = commands.ledger.review(facts, now)
        for problem in due:
            commands.alert_problem(problem)
        if next_at is not None:
            self._schedule(next_at)

    def _watch_sockets(self) -> None:
        """Let the removal of a `listen` file wake the master."""
        daemons = self._master.spec.daemons
        wanted = {each.endpoint.host for daemon in daemons for each in daemon.listen}
        if wanted:
            wanted &= listener.list_paths()
        for path in self._socket_watches.keys() - wanted:
            self._unwatch(path)
        for path in wanted - self._socket_watches.keys():
            # The master must not wait for a file server.
            with suppress(OSError), closing(LocalFiles()) as files:
                files.stat(path)
                on_change = partial(self._unwatch, path)  # the next review watches the new file
                watcher = self._master.context.watcher
                self._socket_watches[path] = watcher.add(path, on_change, inotify.IN_ATTRIB)

    def _unwatch(self, path: str) -> None:
        self._master.context.watcher.remove(self._socket_watches.pop(path, 0))
