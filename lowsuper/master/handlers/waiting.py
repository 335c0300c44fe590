"""Track clients that are waiting for a daemon state or for the master to shut down.

A waiting client's job is suspended until one of its daemons changes state.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from collections.abc import Set as AbstractSet
from time import monotonic_ns

from lowsuper.control import describe
from lowsuper.control.describe import seconds
from lowsuper.control.protocol import (
    EXITED,
    FAILED,
    READY,
    STOPPED,
    TIMEOUT,
    RequestError,
    success_response,
)
from lowsuper.control.server import PARK
from lowsuper.core.base.aliases import is_alias_of, strip_alias
from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import CheckingPidfile, Down, Finished, Stopping, Up
from lowsuper.core.master import milestones
from lowsuper.core.master.conditions import has_finished, run_of
from lowsuper.core.master.pending import find_owner, find_stand_in
from lowsuper.core.spec.model import is_scheduled
from lowsuper.linux import pidfd
lazy from lowsuper.control.protocol import ControlRequest, Goal
lazy from lowsuper.control.server import ClientConnection, ResponseJob
lazy from lowsuper.core.base.units import Ns, RunId
lazy from lowsuper.core.report.log_events import LogEvent
lazy from lowsuper.core.supervisor import Supervisor
lazy from lowsuper.linux.loop import EventLoop

MAX_LISTED = 20  # daemons per shutdown progress report
MIN_REPORT_INTERVAL: Ns = SECOND // 5  # between shutdown progress reports
MAX_REPORT_INTERVAL: Ns = SECOND
_ENDING = "stopping its kept processes"


class WaitTimeout(Record):
    """The result of a `wait` request that timed out."""

    names: list[str]  # daemons that did not reach the requested state
    reason: RequestError


class WaitingClients:
    """Tracks waiting clients and wakes them when a daemon changes state."""

    def __init__(
        self, loop: EventLoop, supervisor: Supervisor, describe_state: Callable[[str], str]
    ) -> None:
        self._loop = loop
        self._describe_state = describe_state
        self._supervisor = supervisor
        self._waiters: dict[ClientConnection, tuple[dict[str, RunId], set[str]]] = {}
        """For each client, its pending daemons and those among them that have changed state."""
        self._main_pids: dict[ClientConnection, dict[str, int]] = {}
        """For each client, the running processes of the smart daemons whose exit it awaits."""
        self._watchers: set[ClientConnection] = set()  # clients that follow the shutdown
        self._settled = supervisor.master  # as of the last `on_settled`
        self._has_lost_daemon = False  # since then
        self._given_up: dict[str, str] | None = None  # cached `find_given_up`

    def on_state_change(self, name: str) -> None:
        """Wake the clients that are waiting for this daemon or for shutdown."""
        self._given_up = None
        state = self._supervisor.states.get(name)
        self._has_lost_daemon |= isinstance(state, Finished) and not has_finished(state)
        if self._waiters:
            self._follow_adoption(name)
            # The owner of a removed old instance is only in the state from before.
            owner = find_owner(self._supervisor.master, name) or find_owner(self._settled, name)
            self._wake({name, owner or strip_alias(name)})
        for connection in self._watchers:
            connection.wake()

    def _follow_adoption(self, name: str) -> None:
        """Keep waiting for a process that a reload leaves running, and adopts as a new run."""
        state = self._supervisor.states.get(name)
        for connection, pids in self._main_pids.items():
            if name not in pids or isinstance(state, Down | CheckingPidfile):
                continue
            pending, _ = self._waiters[connection]
            if isinstance(state, Up) and (state.pid == pids[name] or state.run == pending[name]):
                pending[name] = state.run
                pids[name] = state.pid
            else:
                del pids[name]

    def _find_main_pids(self, request: ControlRequest, runs: Mapping[str, RunId]) -> dict[str, int]:
        if request.goal != EXITED or request.past:
            return {}
        pids = {}
        for name, run in runs.items():
            state = self._supervisor.states.get(name)
            if isinstance(state, Up) and state.run == run and self._supervisor.specs[name].pidfile:
                pids[name] = state.pid
        return pids

    def on_settled(self) -> None:
        """Wake the clients whose daemons may now be waiting for one that has given up."""
        order = self._supervisor.master.order
        before, self._settled = self._settled, self._supervisor.master
        self._given_up = None
        if self._waiters and self._has_lost_daemon:
            self._wake(order.blocked | order.restart_waiting)
        elif self._waiters and order.blocked is not before.order.blocked:
            self._wake(order.blocked - before.order.blocked)
        self._has_lost_daemon = False

    def _wake(self, names: AbstractSet[str]) -> None:
        for connection, (pending, changed) in self._waiters.items():
            if awaited := [name for name in names if name in pending]:
                changed.update(awaited)
                connection.wake()

    def wait(
        self, request: ControlRequest, connection: ClientConnection, names: list[str]
    ) -> Generator[bytes | int, None, WaitTimeout | None]:
        """Wait for daemons to reach the requested state; return None unless the wait times out.

        Raises:
            RequestError: A daemon can no longer reach that state.
        """
        states = self._supervisor.states
        past = dict(request.past)
        pending = connection.pending  # set if the wait began before a re-exec
        if pending is None:
            pending = {x: self._find_initial_run(x, request) for x in names if x in states}
            connection.pending = pending
        changed = set(pending)
        self._waiters[connection] = pending, changed
        running = self._main_pids[connection] = self._find_main_pids(request, pending)
        deadline = None
        if request.timeout is not None:
            deadline = monotonic_ns() + request.timeout
            self._loop.set_timer(_timer_key(connection), deadline, connection.wake)
        try:
            while pending:
                if changed:
                    name = changed.pop()
                    if name in running:
                        continue
                    if self._has_reached(request.goal, name, past.get(name), pending[name]):
                        del pending[name]
                    yield b""
                elif deadline is not None and monotonic_ns() >= deadline:
                    break
                else:
                    yield PARK
        finally:
            connection.pending = None
            del self._waiters[connection]
            del self._main_pids[connection]
            self._loop.cancel_timer(_timer_key(connection))
        return (
            WaitTimeout(list(pending), self.describe_timeout(request.goal, [*pending]))
            if pending
            else None
        )

    def _find_initial_run(self, name: str, request: ControlRequest) -> RunId:
        states = self._supervisor.states
        process = find_stand_in(self._supervisor.master, name, states)
        awaits_old_instance = request.goal == EXITED and is_alias_of(process, name)
        return run_of(states[process if awaits_old_instance and not request.past else name])

    def _has_reached(self, goal: Goal, name: str, past: RunId | None, initial_run: RunId) -> bool:
        """Return whether a daemon is in the requested state; raise RequestError if it cannot be."""
        master = self._supervisor.master
        states = self._supervisor.states
        if goal == STOPPED:
            return milestones.is_gone(master, name, states)
        if name not in states:
            raise RequestError(FAILED, f"{name} was removed from the configuration")
        if goal == EXITED:
            return milestones.has_exited(name, states, past, initial_run)
        process = find_stand_in(master, name, states) if past is None else name
        if milestones.is_up(states[process], past, initial_run, needs_ready=goal == READY):
            return True
        spec = self._supervisor.specs[process]
        awaits_next_run = goal != READY and past is None and is_scheduled(spec)
        if isinstance(states[process], Finished) and not awaits_next_run:
            raise RequestError(FAILED, f"{name}: {self._describe_state(process)}")
        if self._given_up is None:
            self._given_up = milestones.find_given_up(self._supervisor.spec, master, states)
        if cause := self._given_up.get(name):
            text = f"{name} is waiting for {cause}: {self._describe_state(cause)}"
            raise RequestError(FAILED, text)
        return False

    def describe_timeout(self, goal: str, pending: list[str]) -> RequestError:
        """Return the error for a wait that these daemons have outlasted."""
        states = self._supervisor.states
        details = "; ".join(
            f"{name}: {self._describe_state(name)}" for name in pending[:10] if name in states
        )
        details += f"; and {len(pending) - 10} more" if len(pending) > 10 else ""
        return RequestError(TIMEOUT, f"timed out waiting for state {goal}: {details}")

    def watch_shutdown(
        self, connection: ClientConnection, losses: Mapping[tuple[str, str], tuple[Ns, LogEvent]]
    ) -> ResponseJob:
        """Periodically report the daemons that are still running, until the master exits.

        A stop that needs SIGKILL, which `losses` records, is reported without delay.
        """
        self._watchers.add(connection)
        connection.outlasts_loop = True
        since = monotonic_ns()
        last = 0
        reported = list[str]()
        try:
            while True:
                now = monotonic_ns()
                killed = [x for (x, why), (at, _) in losses.items() if why == "stop" and at > since]
                if now - last >= MIN_REPORT_INTERVAL or killed != reported:
                    last = now
                    reported = killed
                    self._loop.set_timer(
                        _timer_key(connection), now + MAX_REPORT_INTERVAL, connection.wake
                    )
                    yield success_response(waiting=self._describe_remaining(now), killed=killed)
                else:
                    self._loop.set_timer(
                        _timer_key(connection), last + MIN_REPORT_INTERVAL, connection.wake
                    )
                yield PARK
        finally:
            self._watchers.discard(connection)
            self._loop.cancel_timer(_timer_key(connection))

    def _describe_remaining(self, now: Ns) -> list[dict[str, object]]:
        """Return the daemons that have not stopped yet, with their process states."""
        remaining: list[dict[str, object]] = []
        ending = {each.name: each.since for each in self._supervisor.master.kept if each.deadline}
        for name, state in self._supervisor.states.items():
            if isinstance(state, Down | Finished) and name not in ending:
                continue
            since = state.since if isinstance(state, Stopping) else ending.get(name, now)
            pid = describe.pid_of(state)
            remaining.append(
                {
                    "name": name,
                    "pid": pid or None,
                    "state": _ENDING if name in ending else self._describe_state(name),
                    "seconds": seconds(now - since) or 0,
                    "process_state": (pidfd.read_state(pid) if pid else "") or None,
                }
            )
            if len(remaining) == MAX_LISTED:
                break
        return remaining


def _timer_key(connection: ClientConnection) -> tuple[str, int]:
    return "control wait", connection.fd
