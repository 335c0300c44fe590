"""Finds the output of a failed run in a log to which other processes continue to write."""

from __future__ import annotations

from lowsuper.core.base.output_text import (
    MAX_BYTES,
    SEARCHED_LINES,
    bound,
    drop_before,
    excerpt,
    split_lines,
    split_stamp,
)
from lowsuper.core.base.record import Record
lazy from lowsuper.core.saved_state import SavedFailure, SavedMark

MARK_BYTES = 256  # identify a position in a ring buffer
LATE_LINES = 10  # may still be in a pipe when a mark is made
GAP = "[later output]"


class OutputMark(Record):
    """The end of a daemon's output at some moment."""

    stamp: str
    buffered: bytes = b""  # the contents of a ring buffer, whose lines have no timestamps

    def save(self) -> SavedMark:
        """Return the mark in the re-exec format."""
        return self.stamp, self.buffered.decode("latin-1")

    def split(self, data: bytes) -> tuple[list[str], list[str]]:
        """Return the lines up to the mark, with `LATE_LINES` more, and the remaining lines."""
        if self.buffered:
            _, found, rest = data.rpartition(self.buffered[-MARK_BYTES:])
            lines = split_lines(rest)
            end = LATE_LINES if found else 0
            return split_lines(self.buffered) + lines[:end], lines[end:]
        lines = split_lines(data)
        later = (n for n, line in enumerate(lines) if split_stamp(line)[0] > self.stamp)
        end = next(later, len(lines))
        # The latest lines are then more useful than the oldest ones that happen to be in reach.
        is_out_of_reach = not end and len(lines) >= SEARCHED_LINES
        end = len(lines) if is_out_of_reach else end + LATE_LINES
        return lines[:end], lines[end:]


class FailedOutput(Record):
    """Where a run has failed, and how far its output can reach beyond that.

    A process that hangs often flushes its error only when it is stopped.
    """

    failed: OutputMark
    pid: int | None = None  # of the failed process, if it had not exited yet
    stopped: OutputMark | None = None  # when that process was gone
    is_running: bool = False  # that process, or a retry

    def in_file(self) -> FailedOutput:
        """Return the same moments for a log file that the daemon has beside its ring buffer."""
        stopped = self.stopped and OutputMark(self.stopped.stamp)
        return self.replace(failed=OutputMark(self.failed.stamp), stopped=stopped)

    def excerpt(self, data: bytes, since: str) -> list[str]:
        """Return the output before the failure, and the end of what the daemon has added since."""
        if self.stopped and not self.is_running:
            data = _join(self.stopped.split(data)[0])
        before, added = self.failed.split(data)
        shown = excerpt(drop_before(before, since))
        if not (self.stopped or self.is_running):
            return shown
        # These lines must not displace the error, even if `log_stderr` gets half of the space.
        later = bound(excerpt(added), MAX_BYTES // 2 - len(_join([*shown, GAP])))
        return [*shown, GAP, *later] if 0 < len(later) < len(added) else shown + later


def load_output(saved: SavedFailure) -> FailedOutput:
    """Return the marks that the previous program has saved."""
    stopped = saved["stopped"] and _load_mark(saved["stopped"])
    return FailedOutput(_load_mark(saved["failed"]), saved["pid"], stopped)


def _load_mark(saved: SavedMark) -> OutputMark:
    stamp, buffered = saved
    return OutputMark(stamp, buffered.encode("latin-1"))


def _join(lines: list[str]) -> bytes:
    return "".join(f"{each}\n" for each in lines).encode("utf-8", "surrogateescape")
