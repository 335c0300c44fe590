"""Interleave the responses for several logs on one connection.

A job yields chunks of a response, or a number such as PARK when it must wait. A chunk need not end
with a line, so the jobs can take turns only at a newline: the client would otherwise get two JSON
objects in one line.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from itertools import count

from lowsuper.control.protocol import RequestError, error_response
from lowsuper.control.server import PARK
lazy from lowsuper.control.server import ClientConnection, ResponseJob

type JobFactory = Callable[[Callable[[], None]], ResponseJob]
"""Returns a job, given the function that resumes it."""

SWEEP_INTERVAL = 1000  # turns; a flood must not starve the jobs that need an event to be resumed


class MergedJobs:
    """Runs jobs in turn, one whole line at a time."""

    def __init__(self, connection: ClientConnection, wake: Callable[[], None]) -> None:
        self._connection = connection
        self._wake = wake
        self._jobs: dict[int, ResponseJob] = {}  # those that have not ended, by index
        self._indexes = count()
        self._due = set[int]()  # the indexes of the jobs that may have output
        self._polled = set[int]()  # of those that read from a worker, which wakes the connection

    def add(self, names: list[str], create: JobFactory, *, is_polled: bool = False) -> None:
        """Add the job of some daemons. A polled job is resumed whenever the connection is."""
        index = next(self._indexes)
        self._jobs[index] = _align(names, create(partial(self._resume, index)))
        self._due.add(index)
        if is_polled:
            self._polled.add(index)

    def _resume(self, index: int) -> None:
        self._due.add(index)
        self._wake()

    def run(self, may_end: Callable[[], bool]) -> Generator[bytes | int]:
        """Yield the output of all jobs. Closing the generator finalizes them.

        It returns if `may_end` is true when no job is left.
        """
        turns = 0
        try:
            while self._jobs or not may_end():
                due = self._due | self._polled
                self._due = set()  # a job that sends a line, or is resumed meanwhile, is due again
                turns += len(due)
                is_last = self._connection.is_last_turn  # no event will resume a job any more
                if turns >= SWEEP_INTERVAL or is_last:
                    due = set(self._jobs)
                    turns = 0
                for index in sorted(due & self._jobs.keys()):
                    yield from self._send_line(index)
                # The master may have begun to exit while this generator was suspended.
                needs_last_sweep = self._connection.is_last_turn and not is_last
                if not (self._due or needs_last_sweep):
                    yield PARK
        finally:
            self._jobs.clear()

    def _send_line(self, index: int) -> ResponseJob:
        """Advance a job until its output ends with a newline, or it has none."""
        is_partial = False
        for chunk in self._jobs[index]:
            if isinstance(chunk, int) and not is_partial:
                yield b""  # lets the server enforce its time budget
                return
            yield chunk  # even PARK: within a line, the other jobs must wait too
            is_partial = True
            if isinstance(chunk, bytes) and chunk.endswith(b"\n"):
                self._due.add(index)
                return
        del self._jobs[index]
        self._polled.discard(index)
        self._due.add(index)  # lets `run` notice the end before it waits


def _align(names: list[str], job: ResponseJob) -> ResponseJob:
    r"""Yield a job's chunks, split after their last newline, and an error for each daemon.

    `A\nB\nC` becomes `A\nB\n` and `C`, so that a turn can end even if no chunk ends with a line.
    An error ends only this job, and the client needs the names to know which logs have ended.
    """
    try:
        for chunk in job:
            if isinstance(chunk, int):
                yield chunk
            else:
                end = chunk.rfind(b"\n") + 1
                yield from filter(None, (chunk[:end], chunk[end:]))
    except RequestError as error:
        for name in names:
            yield error_response(error, name=name)
