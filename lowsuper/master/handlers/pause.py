"""The `pause` request, which suspends daemons for as long as the client stays connected.

A pause also ends when its daemon leaves the running state, so that a stop, a reload or a shutdown
finds processes that can respond. A re-exec disconnects the client.
"""

from __future__ import annotations

from lowsuper.control.protocol import NOT_POSSIBLE, RequestError, success_response
from lowsuper.control.server import HOLD, PARK
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Up
lazy from lowsuper.control.protocol import ControlRequest
lazy from lowsuper.control.server import ClientConnection, ResponseJob
lazy from lowsuper.core.base.units import Ns, RunId
lazy from lowsuper.core.daemon import State
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.master.handlers.context import RequestContext

POLL_INTERVAL: Ns = SECOND // 100
STOP_TIMEOUT: Ns = 5 * SECOND  # a process in uninterruptible sleep stops only when it wakes up


# Nothing ends a pause if the master is killed, so a smart daemon then needs a SIGCONT by hand.
class PauseHandler:
    """Tracks the clients that keep each daemon suspended."""

    def __init__(self, context: RequestContext, loop: EventLoop) -> None:
        self._context = context
        self._loop = loop
        self._pauses: dict[str, tuple[RunId, set[ClientConnection]]] = {}

    def pause(self, request: ControlRequest, connection: ClientConnection) -> ResponseJob:
        """Suspend the daemons, respond when they have stopped, and wait for the disconnection."""
        names = yield from self._context.resolve(request.names)
        self._context.require_running()
        runs = {name: self._require_ready(name) for name in names}
        timer = ("pause", connection.fd)
        deadline = self._loop.now() + STOP_TIMEOUT
        try:
            for name, run in runs.items():
                self._pauses.setdefault(name, (run, set()))[1].add(connection)
            while not self._suspend(connection) and self._loop.now() < deadline:
                self._loop.set_timer(timer, self._loop.now() + POLL_INTERVAL, connection.wake)
                yield PARK
            yield success_response(names=names)
            while True:
                yield HOLD
        finally:
            for name in self._held_by(connection):
                clients = self._pauses[name][1]
                clients.remove(connection)
                if not clients:
                    self._resume(name)

    def on_state_change(self, name: str, state: State | None) -> None:
        """End a daemon's pause if its run is ending. `state` is None for a removed daemon."""
        pause = self._pauses.get(name)
        if pause is not None and not (isinstance(state, Up) and state.run == pause[0]):
            self._resume(name)

    def _require_ready(self, name: str) -> RunId:
        state = self._context.supervisor.states[name]
        if not isinstance(state, Up) or not state.ready:
            description = self._context.describe_state(name)
            raise RequestError(NOT_POSSIBLE, f"{name} is not ready: {description}")
        return state.run

    def _held_by(self, connection: ClientConnection) -> list[str]:
        return [name for name, (_, clients) in self._pauses.items() if connection in clients]

    def _suspend(self, connection: ClientConnection) -> bool:
        """Signal the daemons of a client; return whether all their processes had stopped."""
        signaller = self._context.master.runs.signaller
        results = [signaller.suspend(name) for name in self._held_by(connection)]
        return all(results)

    def _resume(self, name: str) -> None:
        del self._pauses[name]
        self._context.master.runs.signaller.resume(name)
