"""Closes the log files of stopped daemons, so that their file systems can be unmounted."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.master.conditions import is_inactive
from lowsuper.core.master.states import ENDED, STOPPING
from lowsuper.core.spec.model import is_scheduled
lazy from lowsuper.core.daemon import State
lazy from lowsuper.master.context import MasterContext

TIMER = "stopped logs"
RETRY_DELAY = SECOND // 4
MAX_ATTEMPTS = 8  # a relay needs a moment to exit, but another writer may stay for ever


class StoppedLogs:
    """Waits until all events have been handled, because a restart may follow a stop at once."""

    def __init__(self, context: MasterContext) -> None:
        self._context = context
        self._supervisor = context.supervisor
        self._pending: set[str] = set()
        self._failures: dict[str, int] = {}  # of the daemons that wait for `TIMER`
        self._stopped: tuple[str, ...] = ()  # by an operator, as last seen
        self._with_kept: set[str] = set()  # their kept processes still write to the log

    def on_state_change(self, name: str, state: State) -> None:
        """Record the end of a daemon's run."""
        if is_inactive(state):
            self._pending.add(name)
            self._failures.pop(name, None)

    def on_settled(self) -> None:
        """Close the logs of the daemons that have stopped since the last call."""
        master = self._supervisor.master
        if master.manually_stopped is not self._stopped:  # this changes no state of an idle daemon
            self._pending.update(set(master.manually_stopped).difference(self._stopped))
            self._stopped = master.manually_stopped
        if not (self._pending or self._with_kept):
            return
        with_kept = {each.name for each in master.kept}
        self._pending |= self._with_kept - with_kept
        self._with_kept &= with_kept
        while self._pending and master.phase not in (STOPPING, ENDED):
            name = self._pending.pop()
            if name in with_kept:
                self._with_kept.add(name)
                self._failures.pop(name, None)
                continue
            failures = self._failures.pop(name, 0) + 1
            is_open = self._is_stopped(name) and not self._close(name)
            if is_open and failures < MAX_ATTEMPTS:
                self._failures[name] = failures
                loop = self._context.loop
                loop.set_timer(TIMER, loop.now() + RETRY_DELAY, self._retry)

    def _retry(self) -> None:
        self._pending.update(self._failures)

    def _close(self, name: str) -> bool:
        return self._context.logs.get_run_fifos().close_logs(name)

    def _is_stopped(self, name: str) -> bool:
        """A job's log is still rotated between its runs."""
        state = self._supervisor.states.get(name)
        if state is None or not is_inactive(state):
            return False
        return not is_scheduled(self._supervisor.specs[name]) or name in self._stopped
