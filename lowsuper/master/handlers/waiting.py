"""Track clients that are waiting for a daemon state or for the master to shut down.

A waiting client's job is suspended until one of its daemons changes state.
"""

from __future__ import annotations

from time import monotonic_ns

from lowsuper.control import describe
from lowsuper.control.describe import seconds
from lowsuper.control.protocol import (
    FAILED,
    READY,
    RUNNING,
    STOPPED,
    TIMEOUT,
    RequestError,
    success_response,
)
from lowsuper.control.server import PARK
from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Down, Finished, Stopping
from lowsuper.core.master import kept
from lowsuper.core.master.pending import find_stand_in
from lowsuper.linux import pidfd

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping

    from lowsuper.control.protocol import ControlRequest
    from lowsuper.control.server import ClientConnection, ResponseJob
    from lowsuper.core.base.units import Ns, RunId
    from lowsuper.core.report.log_events import LogEvent
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.linux.loop import EventLoop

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
        self._watchers: set[ClientConnection] = set()  # clients that follow the shutdown

    def on_state_change(self, name: str) -> None:
        """Wake the clients that are waiting for this daemon or for shutdown."""
        for connection, (pending, changed) in self._waiters.items():
            if name in pending:
                changed.add(name)
                connection.wake()
        for connection in self._watchers:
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
            pending = {name: describe.run_of(states[name]) for name in names if name in states}
            connection.pending = pending
        changed = set(pending)
        self._waiters[connection] = pending, changed
        deadline = None
        if request.timeout is not None:
            deadline = monotonic_ns() + request.timeout
            self._loop.set_timer(_timer_key(connection), deadline, connection.wake)
        try:
            while pending:
                if changed:
                    self._check_goal(request, changed.pop(), pending, past)
                    yield b""
                elif deadline is not None and monotonic_ns() >= deadline:
                    break
                else:
                    yield PARK
        finally:
            connection.pending = None
            del self._waiters[connection]
            self._loop.cancel_timer(_timer_key(connection))
        return (
            WaitTimeout(list(pending), self._timeout_error(request, list(pending)))
            if pending
            else None
        )

    def _check_goal(
        self,
        request: ControlRequest,
        name: str,
        pending: dict[str, RunId],
        past: Mapping[str, RunId],
    ) -> None:
        """Remove a daemon from `pending` if it has reached the requested state."""
        if name not in pending:
            return
        states = self._supervisor.states
        process = name
        if request.goal in (RUNNING, READY) and name not in past:
            process = find_stand_in(self._supervisor.master, name, states)
        state = states.get(process)
        if state is None:
            if request.goal != STOPPED:
                raise RequestError(FAILED, f"{name} was removed from the configuration")
            del pending[name]
        elif request.goal == STOPPED and kept.is_ending(self._supervisor.master, name):
            return
        elif describe.has_reached(request.goal, state, past.get(name), pending[name]):
            del pending[name]
        elif describe.is_unreachable(request.goal, state):
            raise RequestError(FAILED, f"{name}: {self._describe_state(process)}")

    def _timeout_error(self, request: ControlRequest, pending: list[str]) -> RequestError:
        states = self._supervisor.states
        details = "; ".join(
            f"{name}: {self._describe_state(name)}" for name in pending[:10] if name in states
        )
        details += f"; and {len(pending) - 10} more" if len(pending) > 10 else ""
        return RequestError(TIMEOUT, f"timed out waiting for state {request.goal}: {details}")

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
