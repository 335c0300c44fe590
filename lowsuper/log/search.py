"""Select lines from a log of any size, by time and by number. This module is pure.

Timestamps do not always rise, because the clock can be set back, so there is no bisection. A large
log is sampled instead, and a span between two samples is taken or skipped as a whole only where the
samples around it rise, and all lie on one side of each limit.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from lowsuper.core.base.output_text import latest_stamp, skip_gap, split_lines

CHUNK_SIZE = 1 << 20
PIECE_SIZE = 64 << 10  # is filtered as a whole, unless it has a limit of the period
SAMPLE_SIZE = 1024
# Sampling misses a jump of the clock only if it is made up for by the next sample.
MIN_SPAN = 512 << 10
MAX_SPANS = 4096
SMALL_LOG = 64 << 20  # is examined line by line
RECENT_BYTES = 2 << 20  # likewise, at the end of a larger one
MAX_LINE_SIZE = 16 << 20  # a longer line is split, to limit the memory
_STAMP = re.compile(rb"\n(\d\d\d\d-\d\d-\d\dT\d\d:\d\d:\d\d\.\d\d\dZ) ")


class Part(NamedTuple):
    """A range of bytes in one file or ring buffer. The `id` survives a rotation."""

    id: str
    start: int
    end: int


type Reader = Callable[[str, Sequence[int], int], list[bytes]]
"""Returns up to so many bytes at each offset of the part with an ID, or fewer if they are gone."""


class Period(NamedTuple):
    """The first and the last timestamp to select; "" is no limit."""

    since: str = ""
    until: str = ""

    def has(self, stamp: str) -> bool:
        """Return whether the period includes a timestamp. A missing one is in no period."""
        return bool(stamp) and self.since <= stamp <= (self.until or stamp)

    def misses(self, first: str, last: str) -> bool:
        """Return whether the period includes no time between two timestamps."""
        return last < self.since or first > (self.until or first)


ALWAYS = Period()


class _Span(NamedTuple):
    start: int
    end: int
    needs_filter: bool = False


class LogSearch:
    """One pass over the parts of a log, oldest first. The attributes describe its outcome."""

    def __init__(self, parts: Sequence[Part], read: Reader, chunk_size: int = CHUNK_SIZE) -> None:
        self._parts = parts
        self._read = read
        self._chunk_size = chunk_size
        self._offsets = [*accumulate((each.end - each.start for each in parts), initial=0)]
        self.size = self._offsets[-1]
        self.bypass: Callable[[str, int, int], int] | None = None
        """Takes selected bytes by part, offset and size before they are read; returns how many."""
        self.first_stamp = ""  # of the log; only found for a period
        self.has_undated = False  # lines precede the first timestamp
        self.counted = 0  # lines; with a count, all of them or more than that
        self.is_unterminated = False  # the last line has been given a newline
        self.has_lost = False  # output was deleted during the search

    def select(self, period: Period = ALWAYS, count: int | None = None) -> Iterator[bytes]:
        """Yield the last `count` lines of a period, in chunks that need not end with a line."""
        spans = self._divide() if period == ALWAYS else self._find_spans(period)
        surplus = 0
        if count is not None:
            spans, surplus = self._keep_last(spans, period, count)
        for span in spans:
            can_bypass = not (surplus or span.needs_filter or span.end == self.size)
            for chunk in self._read_span(self._send(span) if can_bypass else span, period):
                if not surplus:
                    yield chunk
                    continue
                *dropped, rest = chunk.split(b"\n", surplus)
                surplus -= len(dropped)
                if rest and not surplus:
                    yield rest

    def _send(self, span: _Span) -> _Span:
        """Offer a span to `bypass`, and return what it leaves."""
        index = bisect_right(self._offsets, span.start) - 1
        if self.bypass is None or span.start == span.end:
            return span
        part = self._parts[index]
        size = min(span.end, self._offsets[index + 1]) - span.start
        sent = self.bypass(part.id, part.start + span.start - self._offsets[index], size)
        return span._replace(start=span.start + sent)

    def _divide(self) -> list[_Span]:
        step = max(self._chunk_size, self.size // MAX_SPANS)
        return [_Span(x, min(x + step, self.size)) for x in range(0, self.size, step)]

    def _keep_last(self, spans: list[_Span], period: Period, count: int) -> tuple[list[_Span], int]:
        """Return the spans that have the last lines, and how many other lines end in them."""
        found = 0
        first = len(spans)
        while first and found <= count:
            first -= 1
            if found + spans[first].end < count:
                return spans, 0  # not even empty lines could make up the count
            found += sum(map(_count_newlines, self._read_span(spans[first], period)))
        self.counted = found
        return spans[first:], max(0, found - count)

    def _find_spans(self, period: Period) -> list[_Span]:
        """Return the spans that can have lines of a period. Each begins with a line."""
        samples = [*self._sample()]
        offsets = [*(offset for offset, _ in samples), self.size]
        stamps = [stamp for _, stamp in samples]
        self.first_stamp = stamps[0] if stamps else ""
        recent = 0 if self.size <= SMALL_LOG else self.size - RECENT_BYTES
        spans = [_Span(0, offsets[0], needs_filter=True)]
        for index in range(len(stamps)):
            start, end = offsets[index : index + 2]
            near = stamps[max(0, index - 1) : index + 3]
            is_regular = end <= recent and near == sorted(near)
            if not (is_regular and period.misses(near[0], near[-1])):
                is_inside = is_regular and period.has(near[0]) and period.has(near[-1])
                spans.append(_Span(start, end, needs_filter=not is_inside))
        return spans

    def _sample(self) -> Iterator[tuple[int, str]]:
        """Yield the offsets and timestamps of lines at regular distances, and of each part."""
        step = max(MIN_SPAN, self.size // MAX_SPANS)
        for part, base in zip(self._parts, self._offsets, strict=False):
            offsets = range(part.start, part.end, step)
            blocks = self._read(part.id, offsets, SAMPLE_SIZE)
            for offset, block in zip(offsets, blocks, strict=True):
                newline = b"\n" if offset == part.start else b""
                if match := _STAMP.search(newline + block[: part.end - offset]):
                    line = offset + match.start(1) - len(newline)
                    yield base + line - part.start, match[1].decode()

    def _read_span(self, span: _Span, period: Period) -> Iterator[bytes]:
        chunks = self._read_range(span.start, span.end)
        return self._filter(chunks, period) if span.needs_filter else chunks

    def _read_range(self, start: int, end: int) -> Iterator[bytes]:
        """Yield the bytes between two offsets. A newline ends the log, and precedes a loss."""
        while start < end:
            index = bisect_right(self._offsets, start) - 1
            part = self._parts[index]
            stop = min(end, self._offsets[index + 1])
            size = min(self._chunk_size, stop - start)
            (data,) = self._read(part.id, [part.start + start - self._offsets[index]], size)
            is_cut = len(data) < size
            self.has_lost |= is_cut
            start = stop if is_cut else start + size
            if (is_cut or start == self.size) and not data.endswith(b"\n"):
                self.is_unterminated = not is_cut
                data += b"\n"
            yield data

    def _filter(self, chunks: Iterable[bytes], period: Period) -> Iterator[bytes]:
        """Yield the lines of a period. A line without a timestamp has that of the one before."""
        stamp = ""
        pieces = (x[n : n + PIECE_SIZE] for x in chunks for n in range(0, len(x), PIECE_SIZE))
        for chunk in join_lines(pieces):
            found = _STAMP.findall(b"\n" + chunk)
            stamp = stamp or latest_stamp(chunk[:SAMPLE_SIZE].partition(b"\n")[0].decode("latin-1"))
            first = min(stamp, min(found, default=b"~").decode())
            last = max(stamp, max(found, default=b"").decode())
            is_inside = period.has(first) and period.has(last)
            is_uniform = is_inside or period.misses(first, last)
            if b"\0" in chunk or not is_uniform or (found and not stamp):
                selected, stamp = self._filter_lines(chunk, period, stamp)
            else:
                selected = chunk if is_inside else b""
                stamp = found[-1].decode() if found else stamp
                self.has_undated |= not stamp
            if selected:
                yield selected

    def _filter_lines(self, chunk: bytes, period: Period, stamp: str) -> tuple[bytes, str]:
        """Return the selected lines and the last timestamp, given the one before the chunk."""
        lines = []
        for line in split_lines(chunk):
            stamp = latest_stamp(line) or stamp
            self.has_undated |= not stamp
            self.first_stamp = self.first_stamp or stamp
            if period.has(stamp):
                lines.append(f"{skip_gap(line, period.since)}\n")
        return "".join(lines).encode("utf-8", "surrogateescape"), stamp


def _count_newlines(data: bytes) -> int:
    return len(data) - len(data.replace(b"\n", b""))  # several times faster than `count`


def join_lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the same bytes in chunks that end with a line."""
    rest = bytearray()
    for chunk in chunks:
        end = len(chunk) if len(rest) > MAX_LINE_SIZE else chunk.rfind(b"\n") + 1
        if end:
            yield bytes(rest) + chunk[:end]
            rest.clear()
        rest += chunk[end:]
    if rest:
        yield bytes(rest)
