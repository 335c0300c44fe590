"""Decide which logs a client of `logs -f` follows while the configuration changes.

The client's words are kept, and applied again after each reload and at each start. A log that is no
longer in use is read until the next reload, since an old process or the logger may still write it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import batched

from lowsuper.control.protocol import selects
from lowsuper.control.server import PARK
from lowsuper.core.base.aliases import is_alias_name
from lowsuper.master.handlers.follow import logs_to_file, select_stream
from lowsuper.master.handlers.merge import MergedJobs
lazy from lowsuper.control.protocol import ControlRequest
lazy from lowsuper.control.server import ClientConnection, ResponseJob
lazy from lowsuper.core.daemon_table import DaemonTable
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.master.handlers.follow import OutputReader

type Source = tuple[str, Hashable]
"""The name of a daemon, and the result of `OutputReader.identify` for one of its logs."""

FILES_PER_WORKER = 200  # they must fit its limit of open files


class _Reader:
    """The job that follows one ring buffer, or the worker that follows several files."""

    def __init__(self, sources: Collection[Source]) -> None:
        self.sources = sources
        self.index = -1  # in `MergedJobs`
        self.is_over = False  # it ends once it has caught up
        self.wake: Callable[[], None] = lambda: None


class FollowedLogs:
    """The logs that one connection follows."""

    def __init__(
        self,
        words: Collection[str],
        table: DaemonTable,
        output: OutputReader,
        request: ControlRequest,
        connection: ClientConnection,
    ) -> None:
        self._words = words
        self._table = table
        self._output = output
        self._request = request
        self._connection = connection
        self._jobs = MergedJobs(connection, connection.wake)
        self._readers: dict[Source, _Reader] = {}
        self._rings: dict[str, _Reader] = {}  # by daemon, which has only one at a time
        self._in_use = set[Source]()  # at any time since the last reload
        self._started: dict[str, DaemonSpec] = {}  # not handled yet
        self._has_reloaded = False

    def on_started(self, spec: DaemonSpec) -> None:
        """Note the settings of any daemon's new run."""
        self._started[spec.name] = spec
        self._connection.wake()

    def on_loaded(self) -> None:
        """Note that the configuration has changed."""
        self._has_reloaded = True
        self._connection.wake()

    def run(self, *, ends_with_error: bool) -> ResponseJob:
        """Yield the output. With `ends_with_error`, return once every reader has failed."""
        yield from self._follow(self._list_daemons(), reports_errors=True)
        for chunk in self._jobs.run(may_end=lambda: ends_with_error and bool(self._readers)):
            yield chunk
            if self._has_reloaded:
                self._has_reloaded = False
                yield from self._review()
            while self._started:
                yield from self._follow_started()

    def _list_daemons(self) -> list[DaemonSpec]:
        """Return the settings that are in use, and those of files that soon will be."""
        specs = self._table.specs
        changed = (x for x in self._table.configured.values() if x is not specs.get(x.name))
        files = (each for each in changed if logs_to_file(select_stream(each, self._request)))
        return [*specs.values(), *files]

    def _review(self) -> Iterator[bytes]:
        """Follow the logs of a new configuration, and leave those that the last one did not use."""
        earlier, self._in_use = self._in_use, set()
        yield from self._follow(self._list_daemons(), reports_errors=False)
        selected = {name for name, _ in self._in_use}
        others = self._table.specs.keys() - selected
        needed = self._in_use | {each for each in earlier if each[0] not in others}
        for reader in set(self._readers.values()):
            if needed.isdisjoint(reader.sources):
                self._end(reader)

    def _follow_started(self) -> Iterator[bytes]:
        started, self._started = [*self._started.values()], {}
        for spec in started:
            if ring := self._rings.get(spec.name):
                ring.wake()  # the logger may have created the buffer again
        yield from self._follow(started, reports_errors=True, have_started=True)

    def _follow(
        self, daemons: Sequence[DaemonSpec], *, reports_errors: bool, have_started: bool = False
    ) -> Iterator[bytes]:
        """Begin to follow the logs of the selected daemons, unless they are followed already."""
        files: dict[Source, DaemonSpec] = {}
        for number, daemon in enumerate(daemons, 1):
            if number % 32 == 0:
                yield b""
            if not self._is_selected(daemon):
                continue
            owner = self._find_owner(daemon)
            spec = select_stream(owner, self._request)
            identity = self._output.identify(spec)
            source = owner.name, identity
            self._in_use.add(source)
            if reader := self._readers.get(source):
                if have_started:  # the last run may have written to another log until now
                    self._jobs.put_last(reader.index, owner.name)
                continue
            if logs_to_file(spec):
                files[source] = spec
            elif reports_errors or not isinstance(identity, str):
                self._add_buffer(source, spec)
        for batch in batched(files.items(), FILES_PER_WORKER, strict=False):
            self._add_files(dict(batch))

    def _is_selected(self, spec: DaemonSpec) -> bool:
        if self._request.own_stderr and spec.log_stderr in (None, spec.log):
            return False
        return selects(self._words, spec)

    def _find_owner(self, spec: DaemonSpec) -> DaemonSpec:
        """Return an old instance's settings under the name that its output has."""
        if is_alias_name(spec.name) and spec.name not in self._words:
            return spec.original or spec
        return spec

    def _add_buffer(self, source: Source, spec: DaemonSpec) -> None:
        name, identity = source
        reader = self._readers[source] = _Reader([source])
        if not isinstance(identity, str):
            if name in self._rings:
                self._end(self._rings[name])
            self._rings[name] = reader
        reader.index = self._jobs.add([name], partial(self._read_buffer, spec, reader))

    def _read_buffer(
        self, spec: DaemonSpec, reader: _Reader, wake: Callable[[], None]
    ) -> ResponseJob:
        reader.wake = wake
        with closing(
            self._output.follow_buffer(spec, self._request, self._connection, wake)
        ) as job:
            for chunk in job:
                if chunk == PARK and reader.is_over:
                    return
                yield chunk

    def _add_files(self, files: dict[Source, DaemonSpec]) -> None:
        reader = _Reader(files.keys())
        self._readers.update(dict.fromkeys(files, reader))
        job = self._output.follow_files(
            files.values(), self._request, self._connection, lambda: reader.is_over
        )
        reader.index = self._jobs.add([name for name, _ in files], lambda _: job, is_polled=True)

    def _end(self, reader: _Reader) -> None:
        reader.is_over = True
        reader.wake()
        self._connection.wake()
        for source in reader.sources:
            del self._readers[source]
            if self._rings.get(source[0]) is reader:
                del self._rings[source[0]]
