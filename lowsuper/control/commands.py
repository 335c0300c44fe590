"""Handlers for the control requests that act on daemons or the master, such as stop."""

from __future__ import annotations

from lowsuper.control import describe
from lowsuper.control.adopt import adopt
from lowsuper.control.protocol import (
    FAILED,
    NOT_POSSIBLE,
    Request,
    RequestError,
    answer,
)
from lowsuper.control.server import LATER, PARK
from lowsuper.core.daemon import Awaiting, Stopping, Up
from lowsuper.core.master import has_finished

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.control.context import RequestContext
    from lowsuper.control.server import Connection, Job
    from lowsuper.control.waiting import Waiters
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import RunId

BATCH_SIZE = 100  # daemons checked before yielding to the event loop


class CommandHandler:
    """Handles requests that start, stop or signal daemons or the master."""

    def __init__(self, context: RequestContext, waiters: Waiters) -> None:
        self._context, self._supervisor, self._master = context, context.supervisor, context.master
        self._waiters = waiters

    def change_state(self, request: Request, connection: Connection) -> Job:
        """Handle start, stop, restart, try-restart and reset-failed."""
        self._context.require_running()
        if not self._supervisor.is_settled:
            yield LATER  # the response needs up-to-date run IDs
        names = self._leave_out_aside((yield from self._context.resolve(request.names)))
        if request.verb in ("start", "restart"):
            free = self._leave_out_barred(names)
            names = self._context.exclude_triggered(free, request)
            if len(names) < len(free):
                # `start '*'` re-enables a scheduled daemon without running it now.
                self._context.post(
                    connection, "allow", *(each for each in free if each not in names)
                )
        states = self._supervisor.states
        runs = {name: describe.run_of(states[name]) for name in names if name in states}
        targets = names
        if request.verb == "start":  # a pattern or group does not rerun a finished oneshot
            targets = [n for n in names if n in request.names or not has_finished(states.get(n))]
        self._context.post(connection, request.verb, *targets)
        yield LATER
        yield answer(names=names, runs=runs)

    def signal(self, request: Request, _connection: Connection) -> Job:
        """Send a signal to the main process of each selected daemon."""
        names = yield from self._context.resolve(request.names)
        yield from self._send(names, lambda _: request.signal)
        yield answer(names=names)

    def reload_daemons(self, request: Request) -> Job:
        """Send each selected daemon its `reload_signal`."""
        self._context.require_running()
        names = yield from self._context.resolve(request.names)
        yield from self._send(names, lambda spec: spec.reload_signal)
        yield answer(names=names)

    def adopt(self, request: Request, connection: Connection) -> Job:
        """Adopt a running process as a smart daemon."""
        self._context.require_running()

        def post(verb: str) -> None:
            self._context.post(connection, verb, request.name)

        return adopt(request, connection, self._supervisor, self._master.runs, post)

    def shutdown(self, request: Request, connection: Connection) -> Job:
        """Shut the master down, or report the progress of a shutdown."""
        if not request.watch:
            verb = "kill" if request.kill else "shutdown"
            self._context.post(connection, verb)
            yield LATER
        if request.wait:
            yield from self._waiters.watch_shutdown(connection)
        else:
            yield answer()

    def reexec(self, _request: Request, connection: Connection) -> Job:
        """Request a re-exec. On success, the new program sends a `hello` response."""
        self._context.require_running()
        refused: list[str] = []

        def refuse(why: str) -> None:
            refused.append(why)
            connection.wake()

        self._master.become_installed(refuse)
        while not refused:
            yield PARK
        raise RequestError(FAILED, refused[0])

    def _leave_out_aside(self, names: list[str]) -> list[str]:
        """Drop old `overlap` instances, which are controlled through their daemon's name.

        Raises:
            RequestError: Only old instances were selected.
        """
        aside = {place: name for name, place in self._supervisor.master.aside}
        rest = [name for name in names if name not in aside]
        if names and not rest:
            name = aside[names[0]]
            text = f"{names[0]} is the previous instance of {name}; specify {name} instead"
            raise RequestError(NOT_POSSIBLE, text)
        return rest

    def _leave_out_barred(self, names: list[str]) -> list[str]:
        """Drop the daemons of legions in which this node is not the lord.

        Raises:
            RequestError: None of the selected daemons may run on this node.
        """
        specs, lordships = self._supervisor.specs, self._supervisor.master.lordships
        free = [name for name in names if specs[name].legion in (None, *lordships)]
        if names and not free:
            legion = specs[names[0]].legion
            text = f"{names[0]}: this node is not the lord of legion {legion}"
            raise RequestError(NOT_POSSIBLE, text)
        return free

    def _send(self, names: list[str], choose: Callable[[DaemonSpec], int | None]) -> Job:
        """Signal the daemons, after checking that every one of them can be signalled."""
        specs = self._supervisor.specs
        found: list[tuple[str, RunId, int]] = []
        for place, name in enumerate(names, 1):
            if place % BATCH_SIZE == 0:
                yield b""
            if name not in specs:
                continue  # removed by a concurrent reload
            state, number = self._supervisor.states.get(name), choose(specs[name])
            if number is None:
                raise RequestError(NOT_POSSIBLE, f"{name} has no reload_signal; restart it instead")
            if not isinstance(state, Up | Stopping | Awaiting) or not state.pid:
                words = "gone" if state is None else describe.describe(state)
                raise RequestError(NOT_POSSIBLE, f"{name} is not running: {words}")
            found.append((name, state.run, number))
        for name, run, number in found:
            self._master.runs.signal(name, run, number, group=False)
            yield b""
