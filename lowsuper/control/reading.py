"""The configuration, read again by a process of its own, which hands it back to the master.

Files may hang, commands take their time, and to make sense of thousands of daemons takes a while:
none of that is the loop's business. The process is a fork, see `control.worker`, so it knows what
is in force, and of a daemon that is the same it hands back the name alone. What comes is taken in
pieces, so that others are served in between.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` takes long to import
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

PATIENCE: Ns = 60 * SECOND  # for all files and commands together; each of them has its own limit
MOST = 8  # processes that were given up, and hang yet
PART = 100  # daemons that are taken at once
KEY = "reading\0"  # of a timer; no daemon has a name with such a character


def dump(value: object) -> bytes:
    """Return something for `load`."""
    return dumps(value)


def pack(spec: MasterSpec, known: Mapping[str, DaemonSpec]) -> Iterator[bytes]:
    """Give a configuration for `unpack`; of daemons that are among the `known` ones the names."""
    daemons = spec.daemons
    yield dump(spec.replace(daemons=()))
    for start in range(0, len(daemons), PART):
        part = daemons[start : start + PART]
        yield dump([each.name if known.get(each.name) == each else each for each in part])
    yield dump(None)


def load(file: BytesIO) -> Any:  # noqa: ANN401  # whatever was dumped
    """Return the next thing in what comes from a fork of this process, and from nobody else.

    Raises:
        EOFError, UnpicklingError: it was not written to its end.
    """
    return Unpickler(file).load()


def unpack(file: BytesIO, known: Mapping[str, DaemonSpec]) -> Generator[bytes, None, MasterSpec]:
    """Give nothing but time; return the configuration that `pack` has given.

    Args:
        file: see `load`, whose errors come here, too.
        known: the same daemons.
    """
    spec: MasterSpec = load(file)
    daemons: list[DaemonSpec] = []
    while (part := load(file)) is not None:
        daemons += [known[each] if isinstance(each, str) else each for each in part]
        yield b""
    return spec.replace(daemons=tuple(daemons))


class Reader:
    """Reads the configuration for one master, once at a time."""

    def __init__(self, loop: Loop, read: Read, take: Take) -> None:
        """Begin with nothing to do.

        Args:
            loop: calls back.
            read: returns what the files say now, and changes nothing; called in the other process.
            take: gets that and lines about what is odd in it; or None, and those that say why.
        """
        self._loop, self._read, self._take = loop, read, take
        self._aside: Aside | None = None
        self._count = 0  # processes that are there
        self._parts: list[bytes] = []
        self._known: dict[str, DaemonSpec] = {}

    def begin(self, before: MasterSpec, started: Mapping[str, DaemonSpec]) -> None:
        """Read it; what was being read is given up.

        Args:
            before: the configuration in force.
            started: each daemon that is there as it was last started, by name.
        """
        self.close()
        self._known = {each.name: each for each in before.daemons}
        self._parts = []

        def work(_: Loop) -> Iterator[bytes]:
            return _work(self._read, before, started, self._known)

        if self._count >= MOST:
            self._take(None, [f"{MOST} processes that were to read the configuration hang yet"])
            return
        try:
            self._aside = Aside(self._loop, work, self._on_output, self._on_end)
        except KernelError:
            # There can be no other process. What is wrong with that may be mended in the files, so
            # all wait until they are read here.
            self._finish(*_read_here(self._read, before, started))
            return
        self._count += 1
        self._loop.set_timer(KEY, self._loop.now() + PATIENCE, self._be_late)

    def close(self) -> None:
        """Read it no further; nobody gets anything."""
        self._loop.cancel_timer(KEY)
        if self._aside is not None:
            self._aside.close()
            self._aside = None

    def _finish(self, spec: MasterSpec | None, lines: list[str]) -> None:
        self.close()
        self._known = {}
        self._take(spec, lines)

    def _be_late(self) -> None:
        self._finish(None, [f"the configuration: {late(PATIENCE)}"])

    def _on_end(self) -> None:
        self._count -= 1

    def _on_output(self) -> None:
        aside = self._aside
        assert aside is not None, "it was closed"
        try:
            while data := aside.read():
                self._parts.append(data)
        except OSError as error:
            self._finish(None, [f"the configuration was read, but did not arrive: {error}"])
            return
        if data is None:
            self._go_on(self._unpack(BytesIO(b"".join(self._parts))))
            self._parts = []

    def _go_on(self, steps: Iterator[bytes]) -> None:
        """Take the next piece of what has come, and others in the next turns."""
        try:
            next(steps)
        except StopIteration:
            return
        except (EOFError, UnpicklingError):
            self._finish(None, ["the process that was to read the configuration has ended"])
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
    """Return the configuration and what is odd in it; or None, and the lines that say why."""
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
    """Read the configuration: this is what the process does."""
    there, users = ports.list_ports(), passwd.keep_answers()
    try:
        spec, lines = _read_here(read, before, started)
    except Exception as error:  # it is no better in the log of nobody
        yield dump(([f"the configuration cannot be read: {format_traceback(error)}"], None))
        return
    if spec is None:
        yield dump((lines, None))
        return
    found = ports.list_ports()
    yield dump((lines, found))
    yield dump(users)
    yield from pack(spec, known)
    if found != there:
        # They are free when this ends, so the master takes them before it ends this.
        os.close(CHANNEL_FD)
        _signal.pause()
