"""The stored lines that `logs` selects by time or by a large count, and what they lack."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain

from lowsuper.client import ClientError
from lowsuper.client.output import MasterReader, prepare_search
from lowsuper.commands.subcommands import UsageError
from lowsuper.core.base.output_text import latest_stamp, split_lines
from lowsuper.core.base.units import parse_duration
from lowsuper.linux import stdio
from lowsuper.log.search import ALWAYS, CHUNK_SIZE, Period, join_lines
lazy from lowsuper.client import Client
lazy from lowsuper.client.daemon import Fields
lazy from lowsuper.commands.subcommands import Invocation
lazy from lowsuper.linux import proc
lazy from lowsuper.log.backups import LogFile
lazy from lowsuper.log.search import LogSearch, Reader
lazy from lowsuper.log.stored import Gap, StoredFiles, open_regular

MIN_CHUNK_SIZE = 16 << 10
LOCAL_CHUNK_SIZE = 128 << 10  # malloc(3) would give a larger one new pages each time
MAX_KEPT_FD = 200  # the logs of a thousand daemons must not use up the descriptors
MERGED_BYTES = 8 << 20  # of all logs together, as long as each gets the minimum
_DAYS_AGO = frozendict(today=0, yesterday=1)


def parse_period(call: Invocation) -> Period:
    """Return the times of --since and --until."""
    now = datetime.now().astimezone()
    since, until = (
        parse_time(name, call.options[name], now) if call.has(name) else ""
        for name in Period._fields
    )
    if until and call.has("follow"):
        raise UsageError("--until conflicts with --follow")
    if until and since > until:
        raise UsageError(f"--since {since} is later than --until {until}")
    return Period(since, until)


def parse_time(option: str, text: str, now: datetime) -> str:
    """Return the timestamp for a duration before `now`, or for a day, a time or both."""
    day, _, clock = text.lower().partition(" ")
    with suppress(ValueError, OverflowError):
        if day in _DAYS_AGO:
            moment = _parse_clock(now - timedelta(days=_DAYS_AGO[day]), clock or "00:00")
        elif "-" in text[:5]:
            moment = datetime.fromisoformat(text.upper())
        elif ":" in text:
            moment = _parse_clock(now, text)
        else:
            moment = now - timedelta(microseconds=parse_duration(text) // 1000)
        return _format(moment)
    forms = "a duration such as 10m, or [today|yesterday|YYYY-MM-DD] [HH:MM[:SS]]"
    raise UsageError(f"--{option} {text}: expected {forms}")


def stamp_now() -> str:
    """Return the timestamp that a line would get now."""
    return _format(datetime.now(UTC))


def _format(moment: datetime) -> str:
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _parse_clock(day: datetime, text: str) -> datetime:
    """Return a time of a day. 24:00 is its end."""
    hour, colon, rest = text.strip().upper().partition(":")
    return datetime.fromisoformat(f"{day.date()}T{hour:0>2}{colon}{rest}")


class History:
    """The selected lines of one log. They can be read once, and only as they are printed."""

    def __init__(
        self, search: LogSearch, gaps: list[Gap], period: Period, count: int | None
    ) -> None:
        self.search = search
        self.master_file = ""  # which may have the output, if none is stored
        self.send: Callable[[str, int, int], int] | None = None  # see `LocalReader`
        self._gaps = gaps
        self._period = period
        self._count = count
        chunks = search.select(period, count)
        self._first = next(chunks, b"")
        self._chunks: Iterator[bytes] = chain([self._first], chunks)

    @property
    def is_empty(self) -> bool:
        """Whether no line is selected."""
        return not self._first

    def find_stamp(self) -> str:
        """Return a timestamp of the first lines, or "" if they have none."""
        stamps = map(latest_stamp, split_lines(self._first))
        return next(filter(None, stamps), self.search.first_stamp)

    def print_unchanged(self) -> None:
        """Copy the lines to standard output."""
        self.search.bypass = self.send
        for chunk in self._chunks:
            stdio.write(chunk)

    def read_lines(self) -> Iterator[list[str]]:
        """Yield the lines in batches."""
        return map(split_lines, join_lines(self._chunks))

    def list_gaps(self) -> list[Gap]:
        """Return where requested lines may be missing, once the others have been read."""
        search = self.search
        lost = [{"reason": "lost"}] if search.has_lost else []
        if self._count is not None and search.counted >= self._count:
            return lost
        gaps = self._gaps
        if search.has_undated and search.first_stamp:
            gaps = [*gaps, {"reason": "undated"}]
        since = self._period.since
        return lost + [x for x in gaps if not "" < x.get("until", search.first_stamp) < since]

    @property
    def lacks_stamps(self) -> bool:
        """Whether a period was requested of a log that has only lines without a timestamp."""
        return self._period != ALWAYS and self.search.has_undated and not self.search.first_stamp


def find_history(
    listing: Fields, read: Reader, period: tuple[str, str], count: int | None, log_count: int
) -> History:
    """Begin to search a response with `parts` up to any `position`, as one of several logs."""
    limit = LOCAL_CHUNK_SIZE if isinstance(read, LocalReader) else CHUNK_SIZE
    chunk_size = min(max(MIN_CHUNK_SIZE, MERGED_BYTES // log_count), limit)
    end = listing.get("position")
    search, gaps = prepare_search(listing, read, end=end, chunk_size=chunk_size)
    history = History(search, gaps, Period(*period), count)
    if isinstance(read, LocalReader):
        history.send = read.send
    if not search.size:
        history.master_file = listing.get("master_file", "")
    return history


class LocalReader:
    """A `Reader` that opens the files itself. The last one may stay open until the exit."""

    def __init__(self, files: StoredFiles, fallback: Reader | None = None) -> None:
        self._files = files
        self._fallback = fallback or files.read
        self._part = ""
        self._file: LogFile | None = None

    def __call__(self, part: str, offsets: Sequence[int], size: int) -> list[bytes]:
        """Return the bytes at each offset."""
        file = self._open(part)
        if file is None:
            return self._fallback(part, offsets, size)
        blocks = [os.pread(file.fd, size, offset) for offset in offsets]
        if file.fd > MAX_KEPT_FD:
            self._close()
        return blocks

    def send(self, part: str, offset: int, size: int) -> int:
        """Let the kernel copy bytes to standard output, and return how many it has taken."""
        done = 0
        # Not every stream supports this, and an ordinary write reports any other error.
        with suppress(OSError):
            while (file := self._open(part)) and done < size:
                count = os.sendfile(1, file.fd, offset + done, size - done)
                if not count:
                    break
                done += count
        return done

    def _open(self, part: str) -> LogFile | None:
        if part != self._part:
            self._close()
            self._part = part
            with suppress(OSError):
                self._file = self._files.open_part(part)
        return self._file

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._part = ""
        self._file = None


class LogAccess:
    """Reads the files of a master's logs itself if it can, which is many times faster."""

    def __init__(self, master: Client) -> None:
        self._master = master
        self._roots: list[str] | None = None

    def list_parts(self, log: Fields) -> Fields:
        """Return the response with `parts` for the request fields `log`."""
        return self._master.request("logs", **log, parts=True)

    def find_reader(self, log: Fields, listing: Fields) -> Reader:
        """Return a reader for the response with `parts` to the request fields `log`."""
        through_master = MasterReader(self._master, log)
        files = self._find_files(listing)
        return through_master if files is None else LocalReader(files, through_master)

    def _find_files(self, listing: Fields) -> StoredFiles | None:
        """Return our view of a log. Only files with the IDs that the master has listed are read."""
        if "file" not in listing or not listing["parts"]:
            return None
        listed = {each[0] for each in listing["parts"]}
        for root in self._list_roots():
            files = StoredFiles(root + listing["file"], partial(open_regular, root=root))
            with suppress(OSError):
                if any(each.id in listed for each in files.list_parts()[0]):
                    return files
        return None

    def _list_roots(self) -> list[str]:
        """Return the prefixes under which the master's paths may be valid here."""
        if self._roots is None:
            self._roots = []
            # Our connection may have been passed into a jail.
            with suppress(ClientError, OSError), self._master.open_another() as other:
                instance = other.hello()
                if other.sees(instance):
                    self._roots = ["", f"/proc/{other.pid}/root"]
                elif outer := other.find_jail(instance):
                    self._roots = [f"/proc/{pid}/root" for pid in proc.list_children(outer)]
        return self._roots
