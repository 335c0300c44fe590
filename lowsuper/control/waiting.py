"""Track clients that are waiting for a daemon state or for the master to shut down.

A waiting client's job is suspended until one of its daemons changes state.
"""

from __future__ import annotations

from time import monotonic_ns

from lowsuper.control import describe
from lowsuper.control.describe import seconds
from lowsuper.control.protocol import FAILED, STOPPED, TIMEOUT, RequestError, answer
from lowsuper.control.server import KEY, PARK
from lowsuper.core.daemon import Down, Over, Stopping
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND
from lowsuper.linux import pidfd

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator, Mapping

    from lowsuper.control.protocol import Request
    from lowsuper.control.server import Connection, Job
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.loop import Loop

NAMED = 20  # daemons per shutdown progress report
SPACING: Ns = SECOND // 5  # between shutdown progress reports
PERIOD: Ns = SECOND


class Late(Record):
    """The result of a `wait` request that timed out."""

    names: list[str]  # daemons that did not reach the requested state
    why: RequestError


class Waiters:
    """Tracks waiting clients and wakes them when a daemon changes state."""

    def __init__(self, loop: Loop, supervisor: Supervisor) -> None:
        self._loop, self._supervisor = loop, supervisor
        self._waiters: dict[Connection, tuple[dict[str, RunId], set[str]]] = {}
        """For each client, its pending daemons and those among them that have changed state."""
        self._watchers: set[Connection] = set()  # clients that follow the shutdown

    def moved(self, name: str) -> None:
        """Wake the clients that are waiting for this daemon or for shutdown."""
        for connection, (rest, news) in self._waiters.items():
            if name in rest:
                news.add(name)
                connection.wake()
        for connection in self._watchers:
            connection.wake()

    def wait(
        self, request: Request, connection: Connection, names: list[str]
    ) -> Generator[bytes | int, None, Late | None]:
        """Wait for daemons to reach the requested state; return None unless the wait times out.

        Raises:
            RequestError: A daemon can no longer reach that state.
        """
        states, past = self._supervisor.states, dict(request.past)
        rest = connection.pending  # set if the wait began before a re-exec
        if rest is None:
            rest = {name: describe.run_of(states[name]) for name in names if name in states}
            connection.pending = rest
        news = set(rest)
        self._waiters[connection] = rest, news
        deadline = None
        if request.timeout is not None:
            deadline = monotonic_ns() + request.timeout
            self._loop.set_timer(_key(connection), deadline, connection.wake)
        try:
            while rest:
                if news:
                    self._look_whether_come(request, news.pop(), rest, past)
                    yield b""
                elif deadline is not None and monotonic_ns() >= deadline:
                    break
                else:
                    yield PARK
        finally:
            connection.pending = None
            del self._waiters[connection]
            self._loop.cancel_timer(_key(connection))
        return Late(list(rest), self._name_late(request, list(rest))) if rest else None

    def _look_whether_come(
        self, request: Request, name: str, rest: dict[str, RunId], past: Mapping[str, RunId]
    ) -> None:
        """Remove a daemon from `pending` if it has reached the requested state."""
        if name not in rest:
            return
        state = self._supervisor.states.get(name)
        if state is None:
            if request.goal != STOPPED:
                raise RequestError(FAILED, f"{name} was removed from the configuration")
            del rest[name]
        elif describe.has_come(request.goal, state, past.get(name), rest[name]):
            del rest[name]
        elif describe.cannot_come(request.goal, state):
            raise RequestError(FAILED, f"{name}: {describe.describe(state)}")

    def _name_late(self, request: Request, rest: list[str]) -> RequestError:
        states = self._supervisor.states
        words = "; ".join(
            f"{name}: {describe.describe(states[name])}" for name in rest[:10] if name in states
        )
        words += f"; and {len(rest) - 10} more" if len(rest) > 10 else ""
        return RequestError(TIMEOUT, f"timed out waiting for state {request.goal}: {words}")

    def watch_shutdown(self, connection: Connection) -> Job:
        """Periodically report the daemons that are still running, until the master exits."""
        self._watchers.add(connection)
        last: Ns = 0
        try:
            while True:
                now = monotonic_ns()
                if now - last >= SPACING:
                    last = now
                    self._loop.set_timer(_key(connection), now + PERIOD, connection.wake)
                    yield answer(waiting=self._name_waiting(now))
                else:
                    self._loop.set_timer(_key(connection), last + SPACING, connection.wake)
                yield PARK
        finally:
            self._watchers.discard(connection)
            self._loop.cancel_timer(_key(connection))

    def _name_waiting(self, now: Ns) -> list[dict[str, object]]:
        """Return the daemons that have not stopped yet, with their process states."""
        found: list[dict[str, object]] = []
        for name, state in self._supervisor.states.items():
            if isinstance(state, Down | Over):
                continue
            pid = describe.pid_of(state)
            found.append(
                {
                    "name": name,
                    "pid": pid or None,
                    "state": describe.describe(state),
                    "seconds": seconds(now - state.since) if isinstance(state, Stopping) else 0,
                    "process_state": (pidfd.read_state(pid) if pid else "") or None,
                }
            )
            if len(found) == NAMED:
                break
        return found


def _key(connection: Connection) -> str:
    return f"{KEY}{connection.fd}"
