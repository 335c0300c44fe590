"""Stream events and daemon output to control socket clients.

A client that falls behind receives a `lost` event with the amount that it missed.
"""

from __future__ import annotations

from collections import deque
from time import monotonic_ns, time

from lowsuper.control.describe import seconds
from lowsuper.control.protocol import MOST_LINES, NOT_POSSIBLE, SCHEMA, RequestError, answer
from lowsuper.control.server import PARK, stamp
from lowsuper.control.worker import late
from lowsuper.core import messages
from lowsuper.core.errors import LowsuperError
from lowsuper.core.jsonline import encode
from lowsuper.core.serialize import field_names
from lowsuper.core.units import SECOND

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Generator
    from typing import Protocol

    from lowsuper.control.protocol import Request
    from lowsuper.control.server import Connection, Job
    from lowsuper.control.worker import Asides
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.notes import Note
    from lowsuper.core.units import Ns
    from lowsuper.linux.loop import Loop
    from lowsuper.log.tail import Follower

    class Master(Protocol):
        """The master's methods for reading daemon output; see `master.process`."""

        def tail(self, spec: DaemonSpec, lines: int) -> bytes:
            """Return a daemon's last output lines; raise LowsuperError if they are unavailable."""

        def follow(
            self, spec: DaemonSpec, wake: Callable[[], None], alone: Loop | None = None
        ) -> Follower:
            """Return a reader for the daemon's future output."""


KEPT = 2000
PIECE = 16 * 1024
LINES = 10

_kinds: dict[type, tuple[str, frozenset[str]]] = {}


# Events.


class Event:
    """A buffered event, which is serialized when a client first reads it."""

    __slots__ = ("at", "line", "name", "note")

    def __init__(self, at: Ns, name: str | None, note: Note | None, line: bytes) -> None:
        """Store either a log event or an already serialized `line`."""
        self.at, self.name, self.note, self.line = at, name, note, line

    def render(self) -> bytes:
        """Return the event as a JSON line."""
        if not self.line and self.note is not None:
            self.line = render_note(self.note, self.at)
        return self.line


class Events:
    """Buffers recent events and streams them to subscribed clients."""

    def __init__(self) -> None:
        self._kept: deque[Event] = deque(maxlen=KEPT)
        self._count = 0  # total number of events published
        self._followers: set[Connection] = set()

    @property
    def are_followed(self) -> bool:
        """Whether any client is subscribed."""
        return bool(self._followers)

    def tell(self, name: str | None, note: Note | None, line: bytes = b"") -> None:
        """Publish a log event or a serialized `line`. `name` is None for master events."""
        self._kept.append(Event(monotonic_ns(), name, note, line))
        self._count += 1
        for connection in self._followers:
            connection.wake()

    def follow(self, connection: Connection, names: Collection[str]) -> Job:
        """Yield future events for the daemons in `names`, or all events if it is empty."""
        at = self._count
        self._followers.add(connection)
        try:
            yield answer(**stamp(monotonic_ns()))
            while True:
                first = self._count - len(self._kept)
                if at < first:
                    lost = {"schema": SCHEMA, "event": "lost", "daemon": None}
                    told = {**lost, **stamp(monotonic_ns()), "count": first - at}
                    yield f"{encode(told)}\n".encode()
                    at = first
                elif at == self._count:
                    yield PARK
                else:
                    event = self._kept[at - first]
                    at += 1
                    yield event.render() if not names or event.name in names else b""
        finally:
            self._followers.discard(connection)


def render_note(note: Note, at: Ns) -> bytes:
    """Serialize a log event, with its message and fields, as a JSON line."""
    kind = type(note)
    known = _kinds.get(kind)
    if known is None:
        types: dict[str, str] = kind.__annotations__
        times = frozenset(field for field, text in types.items() if text.startswith("Ns"))
        known = _kinds[kind] = kind.wire_name, times
    event, times = known
    told: dict[str, object] = {
        "schema": SCHEMA,
        "event": event,
        "daemon": getattr(note, "name", None),
        "monotonic": seconds(at),
        "time": round(time() - (monotonic_ns() - at) / SECOND, 6),
        "line": messages.format_note(note),
    }
    for key, field in field_names(kind).items():
        value = getattr(note, field)
        if key in told or key == "name":
            continue
        told[key] = seconds(value) if field in times and value is not None else value
    return f"{encode(told)}\n".encode()


# Output.


class Output:
    """Reads daemon output for clients. Log files may block, so a worker reads them."""

    def __init__(self, master: Master, asides: Asides) -> None:
        self._master, self._asides = master, asides

    def read_last(
        self, spec: DaemonSpec, connection: Connection, count: int, patience: Ns
    ) -> Generator[bytes | int, None, tuple[list[str], str | None]]:
        """Return a daemon's last output lines and None, or no lines and an error message."""

        def read() -> bytes:
            try:
                return b"+" + self._master.tail(spec, count)
            except LowsuperError as error:
                return b"-" + str(error).encode("utf-8", "surrogateescape")

        data: bytes | None = b""
        if _is_in_file(spec):
            data = yield from self._asides.gather(connection, lambda _: iter((read(),)), patience)
        else:
            data = read()
        if not data:
            return [], f"{spec.name}: cannot read the log: {late(patience)}"
        if data.startswith(b"-"):
            return [], _decode(data[1:])
        return _split_lines(data[1:]), None

    def give(self, spec: DaemonSpec, request: Request, connection: Connection) -> Job:
        """Yield a daemon's last output lines, then its new output if `follow` is set."""
        if not _is_in_file(spec):
            return self._give(spec, request, connection.wake)

        def work(loop: Loop) -> Job:
            return self._give(spec, request, _nothing, loop)

        if request.follow:
            return self._asides.stream(connection, work)
        return self._asides.answer(connection, work)

    def _give(
        self,
        spec: DaemonSpec,
        request: Request,
        wake: Callable[[], None],
        alone: Loop | None = None,
    ) -> Job:
        count = LINES if request.lines is None else min(request.lines, MOST_LINES)
        try:
            follower = self._master.follow(spec, wake, alone) if request.follow else None
        except LowsuperError as error:
            raise RequestError(NOT_POSSIBLE, str(error)) from None
        try:
            yield from self._give_last(spec, count)
            if follower is not None:
                yield from _give_new(spec, follower)
        finally:
            if follower is not None:
                follower.close()

    def _give_last(self, spec: DaemonSpec, count: int) -> Job:
        try:
            data = self._master.tail(spec, count)
        except LowsuperError as error:
            raise RequestError(NOT_POSSIBLE, str(error)) from None
        yield f'{{"schema":1,"ok":true,"name":{encode(spec.name)},"lines":['.encode()
        start, comma = 0, ""
        while start < len(data):
            end = data.find(b"\n", start + PIECE)
            end = len(data) if end < 0 else end + 1
            texts = _split_lines(data[start:end])
            yield (comma + encode(texts)[1:-1]).encode()
            start, comma = end, ","
        yield b"]}\n"


def _give_new(spec: DaemonSpec, follower: Follower) -> Job:
    partial, skipped = b"", 0
    while True:
        data = follower.read(PIECE)
        if follower.skipped > skipped:
            skipped = follower.skipped
            lost = {"schema": SCHEMA, "event": "lost", "bytes": skipped}
            yield f"{encode(lost)}\n".encode()
        if not data:
            yield PARK
            continue
        *lines, partial = (partial + data).split(b"\n")
        if len(partial) > PIECE:
            lines.append(partial)
            partial = b""
        for start in range(0, len(lines), 64):
            texts = [_decode(line) for line in lines[start : start + 64]]
            yield f"{encode({'schema': SCHEMA, 'name': spec.name, 'lines': texts})}\n".encode()


def _is_in_file(spec: DaemonSpec) -> bool:
    return spec.log is not None and spec.log.kind == "file"


def _nothing() -> None:
    return


def _decode(line: bytes) -> str:
    return line.decode("utf-8", "surrogateescape")


def _split_lines(data: bytes) -> list[str]:
    """Decode output into lines, including a final line that has no newline."""
    lines = data.split(b"\n")
    if not lines[-1]:
        lines.pop()
    return [_decode(line) for line in lines]
