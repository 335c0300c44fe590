"""Read all stored output of a daemon through its master, and wait for a line in it.

The master only lists the parts of a log and returns their bytes, so no request lasts long. Nothing
here needs the master's files, which may be in another machine.
"""

from __future__ import annotations

import re
from binascii import a2b_base64
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import batched, chain
from time import monotonic, sleep
from warnings import warn

from lowsuper.client.connection import ClientError, IncompleteOutputWarning, WaitTimeoutError
from lowsuper.core.base.errors import escape_output
from lowsuper.core.base.output_text import (
    USUAL_LINES,
    bound,
    drop_torn_line,
    split_lines,
    split_stamp,
)
from lowsuper.log.search import CHUNK_SIZE, LogSearch, Part, join_lines
lazy from lowsuper.client.daemon import Fields
lazy from lowsuper.client.interface import OutputClient
lazy from lowsuper.log.positions import Position
lazy from lowsuper.log.search import Reader
lazy from lowsuper.log.stored import Gap

type Decoder = Callable[[bytes], list[str]]

MAX_LINES = 10_000  # in one response; see lowsuper-control(7)
POLL_INTERVAL = 0.05  # seconds
_GAP_TEXTS = frozendict(
    {
        "overwritten": "older output is no longer in the buffer",
        "deleted": "older output has been rotated away",
        "compressed": "older output is in compressed files, which lowsuper does not read",
        "unreadable": "older output is in a file that cannot be read",
        "undated": "older output has no timestamps, and is not shown",
        "lost": "some output was deleted or overwritten while it was being read",
    }
)
_GAP_ADVICE = frozendict(
    {
        "overwritten": "set log = PATH to keep more",
        "deleted": "raise log_backups to keep more",
        "earlier-master": "see the master's output, for example in the journal",
    }
)


def describe_gap(label: str, gap: Gap) -> str:
    """Return a notice about output that a log lacks."""
    reason = gap["reason"]
    text = f"{label}: {_GAP_TEXTS.get(reason, 'older output is not shown')}"
    if reason == "earlier-master":  # the same for all daemons
        text = "older output, if an earlier master had any, is not shown"
    advice = f"see {gap['file']}" if "file" in gap else _GAP_ADVICE.get(reason)
    return f"{text}; {advice}" if advice else text


class MasterReader:
    """A `Reader` that asks the master."""

    def __init__(self, master: OutputClient, log: Fields) -> None:
        """`log` has the fields of a request that select the log."""
        self._request = partial(master.request, "logs", **log)

    def __call__(self, part: str, offsets: Sequence[int], size: int) -> list[bytes]:
        """Return the bytes at each offset."""
        blocks: list[bytes] = []
        for batch in batched(offsets, max(1, CHUNK_SIZE // size), strict=False):
            blocks += map(
                a2b_base64, self._request(part=part, offsets=batch, length=size)["blocks"]
            )
        return blocks


def prepare_search(
    listing: Fields,
    read: Reader,
    *,
    start: Position | None = None,
    end: Position | None = None,
    chunk_size: int = CHUNK_SIZE,
) -> tuple[LogSearch, list[Gap]]:
    """Return a search in a response with `parts`, and what is missing between two positions."""
    parts = [Part(*each) for each in listing["parts"]]
    gaps: list[Gap] = listing["gaps"]
    if end is not None:
        index = _find_part(parts, end)
        if index is None:
            return LogSearch([], read), [{"reason": "lost"}]
        parts[index:] = [parts[index]._replace(end=end[1])]
    wanted = 0
    if start is not None and (index := _find_part(parts, start)) is not None:
        is_truncated = start[1] > parts[index].end
        wanted = 0 if is_truncated else start[1]
        gaps = [{"reason": "deleted"}] if is_truncated else []
        parts = [parts[index]._replace(start=max(wanted, parts[index].start)), *parts[index + 1 :]]
    if "recent" not in listing:
        return LogSearch(parts, read, chunk_size), gaps
    data = _copy_ring(listing, parts[0], read)
    if parts[0].end - len(data) > wanted:
        data = drop_torn_line(data)
        gaps = [{"reason": "overwritten"}]
        if "master_file" in listing:
            gaps[0]["file"] = listing["master_file"]
    copy = [Part("", 0, len(data))]
    return LogSearch(copy, lambda _, at, size: [data[x : x + size] for x in at], chunk_size), gaps


def _find_part(parts: list[Part], position: Position) -> int | None:
    return next((index for index, each in enumerate(parts) if each.id == position[0]), None)


def _copy_ring(listing: Fields, part: Part, read: Reader) -> bytes:
    """Return as much of the end of a part as the writer of its ring buffer leaves."""
    recent = a2b_base64(listing["recent"])
    first = Part(*listing["parts"][0]).end - len(recent)
    blocks = [recent[max(0, part.start - first) : max(0, part.end - first)]]
    first = min(first, part.end)
    while first > part.start:
        size = min(CHUNK_SIZE, first - part.start)
        first -= size
        blocks += read(part.id, [first], size)
        if len(blocks[-1]) < size:
            break
    return b"".join(reversed(blocks))


def read_recent(master: OutputClient, name: str, count: int) -> list[str]:
    """Return a few last lines for a report, quickly and without a warning."""
    lines: list[str] = master.request("logs", name=name, lines=count)["lines"]
    return lines


def read_lines(
    master: OutputClient,
    name: str,
    count: int | None,
    *,
    is_stderr: bool,
    start: Position | None = None,
    decode: Decoder = split_lines,
) -> list[str]:
    """Implement `Client.logs`, for the output after the position `start`."""
    if count is not None and count < 0:
        raise ValueError(f"lines must not be negative: {count}")
    log: Fields = {"name": name, "stderr": is_stderr or None}
    limit = MAX_LINES if count is None else min(count, MAX_LINES)
    response = master.request("logs", **log, parts=True, lines=limit)
    if "parts" in response:
        search, gaps = prepare_search(response, MasterReader(master, log), start=start)
        chunks = join_lines(search.select(count=count))
        lines = [line for chunk in chunks for line in decode(chunk)]
        gaps = [{"reason": "lost"}] if search.has_lost else gaps
    else:  # a master of 2.0.0
        lines = response["lines"]
        gaps = [{"reason": "size-limit"}] if len(lines) == MAX_LINES else []
        gaps = [response["older"]] if "older" in response else gaps
    for gap in gaps:
        if len(lines) != count or gap["reason"] == "lost":
            warn(describe_gap(name, gap), IncompleteOutputWarning, stacklevel=3)
    return lines


def await_line(
    master: OutputClient,
    name: str,
    pattern: str | re.Pattern[str],
    timeout: float | None,
    *,
    is_stderr: bool,
    start: Position | None = None,
    decode: Decoder = split_lines,
) -> str:
    """Implement `Client.wait_for_line`, for the output after the position `start`."""
    __tracebackhide__ = True
    expression = re.compile(pattern)
    began = monotonic()
    output = _NewLines(master, {"name": name, "stderr": is_stderr or None}, start, decode)
    while True:
        for line in output.read():
            if expression.search(split_stamp(line)[1]):
                return line
        if timeout is not None and monotonic() - began >= timeout:
            break
        sleep(POLL_INTERVAL)
    text = f"{name}: no line matches {expression.pattern!r} after {timeout:g} s"
    state = "; ".join(each.words for each in master.status([name]).values())
    notices = dict.fromkeys(describe_gap(name, each) for each in output.gaps)
    heading = "its last lines are:" if output.last_lines else "there is no output"
    report = [f"{text} ({state}); {heading}", *bound([*output.last_lines]), *notices]
    raise WaitTimeoutError("timeout", escape_output("\n".join(report)))


class _NewLines:
    """Polls a log. Unlike a stream, that outlasts a re-exec, and needs no worker while idle."""

    def __init__(
        self, master: OutputClient, log: Fields, start: Position | None, decode: Decoder
    ) -> None:
        self._decode = decode
        self._master = master
        self._log = log
        self._position = start
        self._unterminated = b""  # the last line, which is returned again when it grows
        self.last_lines: deque[str] = deque(maxlen=USUAL_LINES)
        self.gaps: list[Gap] = []

    def read(self) -> Iterator[str]:
        """Yield the lines that have been added since the previous call."""
        try:
            end = self._master.request("logs", **self._log, lines=0).get("position")
        except ClientError as error:
            if error.code == "not-possible" and self._awaits_start():
                return
            raise
        if end is not None and tuple(end) == self._position:
            return
        response = self._master.request("logs", **self._log, parts=True, lines=MAX_LINES)
        if "parts" not in response:  # a master of 2.0.0
            self.last_lines.clear()
            self.last_lines.extend(response["lines"])
            yield from response["lines"]
        elif response["parts"]:
            yield from self._read_parts(response)

    def _awaits_start(self) -> bool:
        """Return whether a daemon may get its buffer later."""
        return not any(each.run for each in self._master.status([self._log["name"]]).values())

    def _read_parts(self, listing: Fields) -> Iterator[str]:
        read = MasterReader(self._master, self._log)
        search, gaps = prepare_search(listing, read, start=self._position)
        newest = Part(*listing["parts"][-1])
        self._position = newest.id, newest.end
        self.gaps += gaps
        if not search.size:
            return
        if self._unterminated:
            self.last_lines.pop()
        for chunk in join_lines(chain([self._unterminated], search.select())):
            lines = self._decode(chunk)
            self.last_lines.extend(lines)
            yield from lines
            self._unterminated = chunk[chunk.rfind(b"\n", 0, -1) + 1 : -1]
        if not search.is_unterminated:
            self._unterminated = b""
