"""Tells the outer process when each job runs next, so that a new jail starts none of them early."""

from __future__ import annotations

from collections.abc import Callable, Container

from lowsuper.core.master import BOOTING, RUNNING, find_pending, is_inactive
lazy from lowsuper.core.supervisor import Supervisor
lazy from lowsuper.jail.channel import InnerChannel
lazy from lowsuper.timers.decide import NextRun


class TimetableReporter:
    """Reports an interval only once its run has ended, so that the next jail makes up for it."""

    def __init__(
        self,
        channel: InnerChannel,
        supervisor: Supervisor,
        find_plan: Callable[[str], NextRun | None],
    ) -> None:
        self._channel = channel
        self._supervisor = supervisor
        self._find_plan = find_plan
        self._planned: set[str] = set()  # the jobs whose next run has not been reported
        self._due: set[str] = set()  # those of them that need another look

    def on_planned(self, name: str) -> None:
        """Note that a job's next run may have changed."""
        self._planned.add(name)
        self._due.add(name)

    def on_state_changed(self, name: str) -> None:
        """Note that a daemon's run may have ended."""
        if name in self._planned:
            self._due.add(name)

    def report(self, succeeded: Container[str]) -> None:
        """Send the changes. In a shutdown, only a run that has `succeeded` counts as ended."""
        is_running = self._supervisor.master.phase in (BOOTING, RUNNING)
        for name in self._due:
            run = self._find_plan(name)
            has_ended = name in succeeded or (is_running and self._is_idle(name))
            if run is None:
                self._planned.remove(name)
            elif has_ended or not run.every:
                self._planned.remove(name)
                self._channel.send("planned", name, *map(str, (run.planned, run.every, run.delay)))
        self._due.clear()

    def _is_idle(self, name: str) -> bool:
        master = self._supervisor.master
        is_queued = name in master.due or find_pending(master, name).is_waiting
        return not is_queued and is_inactive(self._supervisor.states.get(name))
