"""Update the record of disabled daemons, in a master or in the outer process of a jail."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator

from lowsuper.control.protocol import FAILED, RequestError
from lowsuper.control.server import PARK
from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.base.units import SECOND
from lowsuper.core.master import disabled
lazy from lowsuper.control.disabled_record import DisabledRecord
lazy from lowsuper.control.protocol import ControlRequest
lazy from lowsuper.control.server import ClientConnection
lazy from lowsuper.control.worker import WorkerPool
lazy from lowsuper.core.spec.model import MasterSpec

TIMEOUT = 60 * SECOND  # fsync(2) can be slow on a busy disk
STORED = b"+"


def change_names(
    spec: MasterSpec, request: ControlRequest, selected: Iterable[str]
) -> Callable[[Iterable[str]], tuple[str, ...]]:
    """Return a function that applies a request to a set of disabled names."""
    names = frozenset(selected)
    if request.command == "enable":
        return lambda before: disabled.remove(spec, before, names, request.names)
    return lambda before: disabled.add(spec, before, names, request.names)


class RecordWriter:
    """Updates the record for one client at a time."""

    def __init__(self, workers: WorkerPool) -> None:
        self._workers = workers
        self._queue: list[ClientConnection] = []

    def take_turn[Result](
        self, connection: ClientConnection, job: Generator[bytes | int, None, Result]
    ) -> Generator[bytes | int, None, Result]:
        """Run a job that calls `update`, once the jobs of earlier clients have finished."""
        self._queue.append(connection)
        try:
            while self._queue[0] is not connection:
                yield PARK
            return (yield from job)
        finally:
            self._queue.remove(connection)
            if self._queue:
                self._queue[0].wake()

    def update(
        self,
        connection: ClientConnection,
        record: DisabledRecord,
        change: Callable[[Iterable[str]], Iterable[str]],
    ) -> Generator[bytes | int]:
        """Apply `change` to the stored names, or raise RequestError."""

        def write() -> Iterator[bytes]:
            try:
                record.save(change(record.load(lambda _: None)))
            except LowsuperError as error:
                yield str(error).encode("utf-8", "surrogateescape")
            else:
                yield STORED

        result = yield from self._workers.gather(connection, lambda _: write(), TIMEOUT)
        if result != STORED:
            reason = (result or b"the write did not finish").decode("utf-8", "surrogateescape")
            raise RequestError(FAILED, f"cannot store the disabled daemons: {reason}")
