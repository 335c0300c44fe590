"""Filter, merge and print the lines of `logs`, and say which requested ones are missing."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import batched, chain
from operator import itemgetter
lazy from typing import Any

from lowsuper.commands import screen
from lowsuper.commands.subcommands import UsageError, print_error
from lowsuper.core.base import jsonline
from lowsuper.core.base.output_text import latest_stamp, skip_gap, split_stamp
lazy from lowsuper.client import Client
lazy from lowsuper.client.output import describe_gap
lazy from lowsuper.commands.log_history import (
    History,
    LogAccess,
    find_history,
    parse_period,
    stamp_now,
)
lazy from lowsuper.commands.subcommands import Invocation
lazy from lowsuper.log.search import Reader

type Line = tuple[str, str]
"""The timestamp by which a line is sorted, or "", and the line."""

COLORS = ("36", "33", "35", "32", "34")
MAX_LINES = 10_000  # in one response; see lowsuper-control(7)
DEFAULT_LINES = 10  # likewise
QUICK_LINES = 100  # up to this many, one request is usually enough
HEADER_FIELDS = ("schema", "ok", "name", "file")


def describe_missing(label: str, response: dict[str, Any], since: str, count: int | None) -> str:
    """Return a notice if a response may lack lines that were explicitly requested, or else ""."""
    lines = response.get("lines", ())
    older = response.get("older", {})
    if not since and count is None and older.get("reason") != "size-limit":
        return ""
    first_stamp = next((stamp for stamp, _ in map(split_stamp, lines) if stamp), "")
    if any(stamp and stamp < since for stamp in (first_stamp, older.get("until"))):
        return ""  # whatever is missing is too old
    is_capped = len(lines) == MAX_LINES and (count != MAX_LINES or bool(since))
    path = older.get("file") or response.get("file")
    advice = f"; see {path}" if path else ""
    if is_capped:
        return f"{label}: showing only the last {MAX_LINES} lines{advice}"
    if not older:
        return ""
    return describe_gap(label, {**older, "file": path} if path else older)


def _report_gap(log: Log, total: int) -> None:
    """Report output that was gone before it could be read. `total` includes the earlier gaps."""
    size = total - log.skipped
    log.skipped = total
    amount = f"{size} bytes of output were" if size > 0 else "some output may have been"
    print_error(f"{log.label}: {amount} overwritten before lowsuper could read it")


class Log:
    """The output of one daemon, or a file that several daemons share."""

    def __init__(self, name: str, label: str = "", *, is_stderr: bool = False) -> None:
        self.name = name
        self.is_stderr = is_stderr
        self.request: dict[str, Any] = {"name": name, "stderr": is_stderr or None}
        self.label = label or name
        self.names = [self.label]
        self.history: History | None = None  # not printed yet
        self.lines: list[Line] = []  # likewise; they follow the history
        self.stamp = ""  # the latest one; it also applies to the following lines that have none
        self.has_responded = self.has_failed = False
        self.lacks_stamps = False  # and that has been reported
        self.skipped = 0  # bytes, in total
        self.is_repeated = False  # another log shows the same file

    @property
    def has_lines(self) -> bool:
        """Whether any line is waiting to be printed."""
        return bool(self.lines) or not (self.history is None or self.history.is_empty)

    def mark_stream(self, response: dict[str, Any]) -> dict[str, Any]:
        """Return a response for --json, which tells the two streams of --both apart."""
        return {**response, "stderr": True} if self.label != self.name else response

    def take_lines(self) -> Iterator[Line]:
        """Yield the pending lines. Their times never fall, even if the clock was set back."""
        stored = () if self.history is None else chain.from_iterable(self.history.read_lines())
        latest = ""
        for stamp, text in chain(((latest_stamp(each), each) for each in stored), self.lines):
            latest = max(latest, stamp)
            yield latest, text
        self.lines.clear()


class LogPrinter:
    """Filters, merges and prints responses to `logs` requests."""

    def __init__(self, call: Invocation) -> None:
        count = call.options.get("lines")
        if count is not None and not (count.isascii() and count.isdigit()):
            raise UsageError(f"--lines {count}: must be a non-negative integer")
        self.count = None if count is None else int(count)
        self.has_period = call.has("since") or call.has("until")
        self.since, self._until = parse_period(call) if self.has_period else ("", "")
        self._has_begun = self.has_period and call.has("follow") and self.since <= stamp_now()
        self._wants_history = self.has_period or (self.count or 0) > QUICK_LINES
        # A follower gets its first lines at once, since a rotation could overtake a search.
        self._min_count = 0 if call.has("follow") else self.count or 0
        self.master: Client | None = None
        self._access: LogAccess | None = None
        self.log_count = 1
        self.status = 0
        self._is_json = call.has("json")
        self._is_terminal = screen.is_terminal()
        self._is_colored = screen.wants_color(call.options.get("color", "auto"))
        self._files: dict[str, Log] = {}
        self._wants_hint = bool(call.names) and not (self._is_json or call.has("quiet"))
        is_explicit = any(map(call.has, ("lines", "since", "until", "json", "quiet")))
        self.notes_omission = not (is_explicit or self._is_terminal)  # as in `logs | grep`
        self._is_quiet = call.has("quiet")
        self._notices: set[str] = set()

    def build_request(self, *, is_follow: bool) -> dict[str, Any]:
        """Return the fields that ask a master for the lines."""
        if self.notes_omission:
            return {"lines": DEFAULT_LINES + 1}  # the extra line reveals that there are more
        if not self._wants_history:
            return {"lines": self.count}
        # A master of 2.0.0 sends the lines instead of the parts.
        count = MAX_LINES if self.count is None else min(self.count, MAX_LINES)
        return {"lines": count, "parts": not is_follow}

    def add(self, log: Log, response: dict[str, Any]) -> bool:
        """Store a response; return False if it is from a file that another log shows already."""
        is_first = not log.has_responded
        log.has_responded = True
        if is_first and self.master is not None and self._needs_stored(response):
            self._access = self._access or LogAccess(self.master)
            return self._add_stored(log, response, self._access)
        if "ok" in response and not self._is_quiet:
            self._report_omission(log, response, is_first=is_first)
        if "ok" in response and not self._is_json:
            self._begin(log, response)
        if log.is_repeated:
            return False
        if response.get("event") == "lost" and not self._is_json:
            _report_gap(log, response["bytes"])
        lines = self._select_lines(log, response)
        if not self._is_json:
            log.lines += lines
            return True
        if "lines" in response:
            response = {**response, "lines": [text for _, text in lines]}
        screen.write(f"{jsonline.encode(log.mark_stream(response))}\n")
        return True

    def _needs_stored(self, response: dict[str, Any]) -> bool:
        """The lines of a response never come from the backups that logrotate(8) has made."""
        is_short = "file" in response and len(response.get("lines", ())) < self._min_count
        return (self._wants_history or is_short) and bool(response.keys() & {"parts", "position"})

    def _select_lines(self, log: Log, response: dict[str, Any]) -> list[Line]:
        lines = []
        for text in response.get("lines", [response["line"]] if "line" in response else ()):
            log.stamp = latest_stamp(text) or log.stamp
            lines.append((log.stamp, skip_gap(text, self.since)))
        if self.has_period and lines:
            if not log.stamp:
                self._report_no_stamps(log)
            lines = [each for each in lines if self._selects(each[0], is_new="ok" not in response)]
        return lines

    def _selects(self, stamp: str, *, is_new: bool) -> bool:
        """Return whether a line is in the period. A new one is, even if the clock is set back."""
        is_late_enough = stamp >= self.since or (is_new and self._has_begun)
        return bool(stamp) and is_late_enough and stamp <= (self._until or stamp)

    def _add_stored(self, log: Log, response: dict[str, Any], access: LogAccess) -> bool:
        """Like `add`, with all stored output in place of the response's lines."""
        if response.get("file") in self._files:
            self._begin(log, {"file": response["file"]})
            return False
        listing = response if "parts" in response else access.list_parts(log.request)
        if listing.get("file") != response.get("file"):
            return self.add(log, response)  # the daemon has just moved to another log
        listing = {**listing, "position": response.get("position")}
        return self.add_history(log, listing, access.find_reader(log.request, listing))

    def add_history(self, log: Log, listing: dict[str, Any], read: Reader) -> bool:
        """Like `add`, for a response with `parts`."""
        header = {key: value for key, value in listing.items() if key in HEADER_FIELDS}
        if not self._is_json:
            self._begin(log, header)
        if log.is_repeated:
            return False
        count = DEFAULT_LINES if self.count is None and not self.has_period else self.count
        log.history = find_history(listing, read, (self.since, self._until), count, self.log_count)
        log.stamp = log.history.find_stamp()
        if self._is_json:
            self._print_json(log, log.history, header)
        return True

    def _print_json(self, log: Log, history: History, header: dict[str, Any]) -> None:
        """Print one object in the form of a response, without holding its lines in memory."""
        screen.write(f'{jsonline.encode(log.mark_stream(header))[:-1]},"lines":[')
        comma = ""
        for lines in history.read_lines():
            screen.write(comma + jsonline.encode(lines)[1:-1])
            comma = ","
        fields: dict[str, object] = {}
        if gaps := history.list_gaps():
            fields["older"] = gaps[0]
        if history.master_file:
            fields["master_file"] = history.master_file
        screen.write(f"],{jsonline.encode(fields)[1:]}\n" if fields else "]}\n")
        self._finish(log)

    def _finish(self, log: Log) -> None:
        """Say what a log's history has lacked, now that it is printed."""
        history = log.history
        log.history = None
        if history is None:
            return
        if history.lacks_stamps:
            self._report_no_stamps(log)
        for gap in history.list_gaps():
            if gap["reason"] == "lost":
                print_error(describe_gap(log.label, gap))
                self.status = 1
            elif not self._is_quiet and (self.has_period or self.count is not None):
                self._notify(describe_gap(log.label, gap))
        if self.notes_omission and history.search.counted > DEFAULT_LINES:
            self._note_omission()
        self._hint(log, history.master_file)

    def _begin(self, log: Log, response: dict[str, Any]) -> None:
        """Note where the output of a log is stored, and whether earlier lines are left out."""
        log.skipped = 0
        owner = self._files.setdefault(response["file"], log) if "file" in response else log
        log.is_repeated = owner is not log
        if log.is_repeated:
            owner.names += log.names
            owner.label = response["file"].rpartition("/")[2]
        if self.notes_omission and len(response.get("lines", ())) > DEFAULT_LINES:
            del response["lines"][:-DEFAULT_LINES]
            self._note_omission()
        self._hint(log, response.get("master_file", ""))

    def _note_omission(self) -> None:
        advice = "add -n N or --since TIME"
        self._notify(f"only the last {DEFAULT_LINES} lines of a log are shown; {advice}")

    def _hint(self, log: Log, master_file: str) -> None:
        if master_file and self._wants_hint:
            self._wants_hint = False
            print_error(
                f"{log.label}: no output in memory; older output may be in "
                f"{master_file}, where log-prefix = true names each line's daemon"
            )

    def _report_omission(self, log: Log, response: dict[str, Any], *, is_first: bool) -> None:
        """Say what the recent output leaves out. It comes again after a restart with a new log."""
        count = DEFAULT_LINES if self.count is None else min(self.count, MAX_LINES)
        if is_first and response.get("file") not in self._files:
            self._report_missing(log, response)
        elif not (is_first or self.since) and len(response.get("lines", ())) >= count:
            print_error(f"{log.label}: its new log is shown only from the last {count} lines on")

    def _report_no_stamps(self, log: Log) -> None:
        if not log.lacks_stamps:
            log.lacks_stamps = True
            print_error(f"{log.label}: the output has no timestamps; set log_timestamps = true")
            self.status = 1

    def _report_missing(self, log: Log, response: dict[str, Any]) -> None:
        """Say so if a log's first response has less than --since or --lines asks for."""
        since = self.since or ("0" if self.has_period else "")
        self._notify(describe_missing(log.label, response, since, self.count))

    def _notify(self, text: str) -> None:
        if text and text not in self._notices:
            self._notices.add(text)
            self._wants_hint = False
            print_error(text)

    def print_heading(self, names: Iterable[str]) -> None:
        """Print the names of the daemons whose output follows."""
        if not self._is_json:
            screen.write(f"==> {screen.escape(', '.join(names))} <==\n")

    def print_plain(self, log: Log) -> None:
        """Print a log's pending lines without a label."""
        if log.history is not None and not self._is_terminal:
            log.history.print_unchanged()
            self._finish(log)
        self._write(self._sanitize(text) for _, text in log.take_lines())
        self._finish(log)

    def print_all(self, logs: Sequence[Log]) -> None:
        """Print each log without timestamps under a heading, and then merge the others."""
        stamped = [log for log in logs if log.stamp]
        unstamped = [log for log in logs if not log.stamp and (log.has_lines or not stamped)]
        for log in unstamped:
            self.print_heading(log.names)
            self.print_plain(log)
        if stamped and unstamped:
            self.print_heading([name for log in stamped for name in log.names])
        self.print_merged(stamped)
        for log in logs:
            self._finish(log)

    def print_merged(self, logs: Sequence[Log]) -> None:
        """Print the pending lines of several logs in time order, each after its label."""
        width = max((len(log.label) for log in logs), default=0)
        labelled = []
        for number, log in enumerate(logs):
            if log.has_lines:
                color = COLORS[number % len(COLORS)] if self._is_colored else ""
                label = screen.colorize(f"{screen.escape(log.label):{width}} |", color)
                labelled.append(self._label(log, label))
        self._write(text for _, text in merge(*labelled, key=itemgetter(0)))
        for log in logs:
            self._finish(log)

    def _label(self, log: Log, label: str) -> Iterator[Line]:
        return ((stamp, f"{label} {self._sanitize(text)}") for stamp, text in log.take_lines())

    def _sanitize(self, text: str) -> str:
        """Escape control characters only on a terminal; pipes get the output unchanged."""
        return screen.escape_line(text, color=self._is_colored) if self._is_terminal else text

    def _write(self, lines: Iterable[str]) -> None:
        for batch in batched(lines, 1000, strict=False):
            screen.write("".join(f"{line}\n" for line in batch))
