"""Handlers for the control requests that reread the configuration: reload, apply and diff."""

from __future__ import annotations

from lowsuper.control import describe
from lowsuper.control.difference import describe_changes
from lowsuper.control.protocol import (
    NOT_POSSIBLE,
    Request,
    RequestError,
    answer,
)
from lowsuper.control.worker import Asides, Loading, Loadings, preview
from lowsuper.core import changes, names
from lowsuper.core.master import ENDED, STOPPING
from lowsuper.core.model import starts_with_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator

    from lowsuper.control.context import RequestContext
    from lowsuper.control.server import Connection, Job
    from lowsuper.core.model import MasterSpec


class ReloadHandler:
    """Handles requests that reread the configuration, and reports the result to clients."""

    def __init__(self, context: RequestContext, workers: Asides) -> None:
        self._context, self._supervisor, self._master = context, context.supervisor, context.master
        self._workers = workers
        self._loadings = Loadings()

    def reload(self, connection: Connection) -> Job:
        """Reload the master's configuration."""
        self._context.require_running()
        found = yield from self._load("reload", connection)
        if found is not None:
            yield answer()

    def apply(self, request: Request, connection: Connection) -> Job:
        """Reread the configuration, apply the differences and respond with them."""
        self._context.require_running()
        if self._context.front_pid and not self._master.is_offered:
            self._refuse_files(request)
        found = yield from self._load("apply", connection)
        if found is None or found.changes is None:
            return
        differ = found.changes
        names = [*differ.added, *differ.removed, *differ.restarted]
        told = describe_changes(differ)
        yield answer(changes=told, names=names, runs=dict(found.runs))

    def diff(self, request: Request, connection: Connection) -> Job:
        """Respond with the changes that `apply` would make."""
        if self._context.front_pid:
            self._refuse_files(request)

        def compare() -> bytes:
            before, started = self._supervisor.spec, self._supervisor.specs
            read = self._master.preview
            found = preview(lambda: changes.require_text(before, read()))
            new = names.keep_names(before, started, found)
            differ = changes.compare(before, started, new)
            return answer(changes=describe_changes(differ))

        yield from self._workers.answer(connection, lambda _: iter((compare(),)))

    def on_loading(self) -> None:
        """Record that the master has started to reread the configuration."""
        self._loadings.begin()

    def on_loaded(
        self, spec: MasterSpec | None, differ: changes.Changes | None, lines: list[str]
    ) -> None:
        """Report the result of a reload to waiting clients, before it takes effect.

        `spec` is None if the new configuration is invalid. `lines` holds the errors and warnings.
        """
        if not self._loadings:
            return
        if spec is None or differ is None:
            self._loadings.tell(Loading(None, lines))
            return
        master, states = self._supervisor.master, self._supervisor.states
        runs = tuple(
            (each.name, describe.run_of(states[each.name]) if each.name in states else 0)
            for each in spec.daemons
            if each.name in (*differ.added, *differ.restarted)
            and each.name not in master.held
            and each.legion in (None, *master.lordships)
            and starts_with_master(each)
        )
        self._loadings.tell(Loading(differ, lines, runs))

    def _load(
        self, verb: str, connection: Connection
    ) -> Generator[bytes | int, None, Loading | None]:
        """Request a reload and return its result, or yield an error response and return None."""

        def is_over() -> bool:
            # No result arrives with exit-on-reload, or if the files are read outside the jail.
            is_ending = self._supervisor.master.phase in (STOPPING, ENDED)
            return is_ending or (self._context.front_pid != 0 and verb == "reload")

        return (
            yield from self._loadings.wait(
                connection, lambda: self._context.post(connection, verb), is_over
            )
        )

    def _refuse_files(self, request: Request) -> None:
        """Reject a request that must be handled outside the jail, where the files are."""
        why = f"{request.verb}: the configuration is outside the jail; retry on a new connection"
        raise RequestError(NOT_POSSIBLE, why)
