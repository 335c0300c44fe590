"""Handlers for the `disable` and `enable` requests.

The record is written first, by a worker, so that a failure changes nothing. The daemons are then
stopped or started with the ordinary commands. In a jail, the outer process writes the record.
"""

from __future__ import annotations

from collections.abc import Generator

from lowsuper.control.disable import RecordWriter, change_names
from lowsuper.control.protocol import NOT_POSSIBLE, RequestError, success_response
from lowsuper.control.server import LATER
from lowsuper.core.daemon import Stopping
from lowsuper.core.events import DisabledChanged
from lowsuper.core.master import disabled, has_finished, is_inactive
from lowsuper.core.master.conditions import is_complete, run_of
from lowsuper.core.master.legion import is_disallowed
from lowsuper.core.master.verdicts import Goal
from lowsuper.core.spec.model import starts_with_master
lazy from lowsuper.control.protocol import ControlRequest
lazy from lowsuper.control.server import ClientConnection, ResponseJob
lazy from lowsuper.control.worker import WorkerPool
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.master.handlers.context import RequestContext


class DisableHandler:
    """Disables and enables daemons."""

    def __init__(self, context: RequestContext, workers: WorkerPool) -> None:
        self._context = context
        self._supervisor = context.supervisor
        self._writer = RecordWriter(workers)

    def change(self, request: ControlRequest, connection: ClientConnection) -> ResponseJob:
        """Record the change, then stop or start the selected daemons."""
        # Each change starts from the disabled names that the previous one has left in the master.
        response = yield from self._writer.take_turn(connection, self._change(request, connection))
        yield response  # after the turn, which a client that does not read must not prolong

    def _change(
        self, request: ControlRequest, connection: ClientConnection
    ) -> Generator[bytes | int, None, bytes]:
        context = self._context
        supervisor = self._supervisor
        context.require_running()
        names = context.exclude_old_instances((yield from context.resolve(request.names)))
        change = change_names(supervisor.spec, request, names)
        if not context.front_pid:
            known = supervisor.master.disabled  # the file may have been lost or damaged
            record = context.master.find_disabled_record(must_persist=request.command == "disable")
            yield from self._writer.update(connection, record, lambda old: change((*old, *known)))
        elif not request.stored:
            raise RequestError(NOT_POSSIBLE, f"in a jail, {request.command} needs a new connection")
        if not supervisor.is_drained:
            yield LATER
        names = [name for name in names if name in supervisor.specs]
        states = supervisor.states
        runs: dict[str, RunId] = {}  # of the daemons that are about to start
        after = change(supervisor.master.disabled)
        if request.command == "disable":
            # A completed oneshot keeps its outcome, on which its running dependents rely.
            stopped = [name for name in names if not has_finished(states[name])]
            goals = dict.fromkeys(stopped, Goal("stop"))
            context.post(connection, "stop", *stopped)
            supervisor.post(DisabledChanged(after))
        else:
            starting = [name for name in names if self._starts_when_enabled(name)]
            supervisor.post(DisabledChanged(after))
            context.post(connection, "allow", *frozenset(names).difference(starting))
            context.post(connection, "start", *starting)
            blocked = disabled.find_blocked(supervisor.spec, after)
            runs = {
                name: run_of(states[name])
                for name in starting
                if name not in blocked
                and (is_inactive(states[name]) or isinstance(states[name], Stopping))
            }
            goals = {name: Goal("start", run) for name, run in runs.items()}
        yield LATER
        return success_response(names=names, runs=runs, ticket=context.verdicts.open(goals))

    def _starts_when_enabled(self, name: str) -> bool:
        """Return whether a new master would start the daemon, and its work is still to do."""
        supervisor = self._supervisor
        spec = supervisor.specs[name]
        is_done = is_complete(supervisor.master, name, supervisor.states)
        return starts_with_master(spec) and not (is_done or is_disallowed(supervisor.master, spec))
