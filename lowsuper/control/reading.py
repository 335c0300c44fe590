"""Reread the configuration in a worker process and pass the result to the master.

Reading files, running commands and parsing thousands of daemons must not block the event loop. The
worker is a fork (see `control.worker`), so it has the active configuration and sends only the name
of each unchanged daemon. The master deserializes the result in batches between other events.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` is slow to import
import os
from _io import BytesIO
from _pickle import Unpickler, UnpicklingError, dumps

from lowsuper.control.worker import Aside, late
from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.names import keep_names
from lowsuper.core.units import SECOND
from lowsuper.linux import passwd, ports
from lowsuper.linux.fork import CHANNEL_FD
from lowsuper.linux.loop import format_traceback

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Mapping
    from typing import Any

    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import Ns
    from lowsuper.linux.loop import Loop

    Read = Callable[[], MasterSpec]
    Take = Callable[[MasterSpec | None, list[str]], None]

PATIENCE: Ns = 60 * SECOND  # total; each file and command also has its own timeout
MOST = 8  # includes killed workers that have not exited yet
PART = 100  # daemons per batch
KEY = "reading\0"  # the NUL prevents a clash with a daemon name


def dump(value: object) -> bytes:
    """Serialize a value for `load`."""
    return dumps(value)


def pack(spec: MasterSpec, known: Mapping[str, DaemonSpec]) -> Iterator[bytes]:
    """Serialize a configuration in batches. Daemons unchanged from `current` are sent by name."""
    daemons = spec.daemons
    yield dump(spec.replace(daemons=()))
    for start in range(0, len(daemons), PART):
        part = daemons[start : start + PART]
        yield dump([each.name if known.get(each.name) == each else each for each in part])
    yield dump(None)


def load(file: BytesIO) -> Any:  # noqa: ANN401  # any pickled value
    """Unpickle the next value. The data must come from a fork of this process.

    Raises:
        EOFError, UnpicklingError: The data is truncated.
    """
    return Unpickler(file).load()


def unpack(file: BytesIO, known: Mapping[str, DaemonSpec]) -> Generator[bytes, None, MasterSpec]:
    """Deserialize the output of `pack`, yielding to the event loop between batches.

    `current` must be the mapping that was passed to `pack`. Errors from `load` propagate.
    """
    spec: MasterSpec = load(file)
    daemons: list[DaemonSpec] = []
    while (part := load(file)) is not None:
        daemons += [known[each] if isinstance(each, str) else each for each in part]
        yield b""
    return spec.replace(daemons=tuple(daemons))


class Reader:
    """Reads the configuration in a worker process, one read at a time."""

    def __init__(self, loop: Loop, read: Read, take: Take) -> None:
        """Register the callbacks.

        Args:
            read: Parses the configuration without side effects. It runs in the worker.
            on_result: Receives the configuration and its warnings, or None and the errors.
        """
        self._loop, self._read, self._take = loop, read, take
        self._aside: Aside | None = None
        self._count = 0  # workers that have not exited
        self._parts: list[bytes] = []
        self._known: dict[str, DaemonSpec] = {}

    def begin(self, before: MasterSpec, started: Mapping[str, DaemonSpec]) -> None:
        """Start reading the configuration, cancelling any read in progress.

        Args:
            active: The active configuration.
            started: The specification with which each daemon was last started.
        """
        self.close()
        self._known = {each.name: each for each in before.daemons}
        self._parts = []

        def work(_: Loop) -> Iterator[bytes]:
            return _work(self._read, before, started, self._known)

        if self._count >= MOST:
            self._take(
                None, [f"cannot read the configuration: {MOST} earlier reads are still blocked"]
            )
            return
        try:
            self._aside = Aside(self._loop, work, self._on_output, self._on_end)
        except KernelError:
            # The new configuration may fix the cause of the fork failure, so read it in this
            # process even though that blocks the event loop.
            self._finish(*_read_here(self._read, before, started))
            return
        self._count += 1
        self._loop.set_timer(KEY, self._loop.now() + PATIENCE, self._be_late)

    def close(self) -> None:
        """Cancel the read in progress without calling `on_result`."""
        self._loop.cancel_timer(KEY)
        if self._aside is not None:
            self._aside.close()
            self._aside = None

    def _finish(self, spec: MasterSpec | None, lines: list[str]) -> None:
        self.close()
        self._known = {}
        self._take(spec, lines)

    def _be_late(self) -> None:
        self._finish(None, [f"cannot read the configuration: {late(PATIENCE)}"])

    def _on_end(self) -> None:
        self._count -= 1

    def _on_output(self) -> None:
        aside = self._aside
        assert aside is not None, "the worker is already closed"
        try:
            while data := aside.read():
                self._parts.append(data)
        except OSError as error:
            self._finish(None, [f"cannot receive the configuration from the worker: {error}"])
            return
        if data is None:
            self._go_on(self._unpack(BytesIO(b"".join(self._parts))))
            self._parts = []

    def _go_on(self, steps: Iterator[bytes]) -> None:
        """Deserialize one batch, and schedule the next for the following loop iteration."""
        try:
            next(steps)
        except StopIteration:
            return
        except (EOFError, UnpicklingError):
            self._finish(None, ["cannot read the configuration: the worker exited unexpectedly"])
            return
        self._loop.set_timer(KEY, self._loop.now(), lambda: self._go_on(steps))

    def _unpack(self, file: BytesIO) -> Iterator[bytes]:
        lines, held = load(file)
        if held is None:
            self._finish(None, lines)
            return
        passwd.take_answers(load(file))
        spec = yield from unpack(file, self._known)
        try:
            for each in held:
                ports.hold_port(*each)
        except KernelError as error:
            self._finish(None, [str(error)])
        else:
            self._finish(spec, lines)


def _read_here(
    read: Read, before: MasterSpec, started: Mapping[str, DaemonSpec]
) -> tuple[MasterSpec | None, list[str]]:
    """Return the configuration and its new warnings, or None and the errors."""
    from lowsuper.config.wording import explain, format_problem
    from lowsuper.core.changes import find_new_warnings, require_text

    try:
        spec = require_text(before, read())
        lines = list(map(format_problem, find_new_warnings(before, spec)))
        return keep_names(before, started, spec), lines
    except (LowsuperError, OSError, ImportError) as error:
        return None, explain(error)


def _work(
    read: Read,
    before: MasterSpec,
    started: Mapping[str, DaemonSpec],
    known: Mapping[str, DaemonSpec],
) -> Iterator[bytes]:
    """Read and serialize the configuration. This runs in the worker process."""
    there, users = ports.list_ports(), passwd.keep_answers()
    try:
        spec, lines = _read_here(read, before, started)
    except Exception as error:  # the worker has no log, so send the traceback to the master
        yield dump(([f"cannot read the configuration: {format_traceback(error)}"], None))
        return
    if spec is None:
        yield dump((lines, None))
        return
    found = ports.list_ports()
    yield dump((lines, found))
    yield dump(users)
    yield from pack(spec, known)
    if found != there:
        # Keep the new ports reserved. The master kills this worker after it has bound them.
        os.close(CHANNEL_FD)
        _signal.pause()
