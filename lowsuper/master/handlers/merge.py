"""Interleave the responses for several logs on one connection.

A job yields chunks of a response, or a number such as PARK when it must wait. A chunk need not end
with a line, so the jobs can take turns only at a newline: the client would otherwise get two JSON
objects in one line. A daemon's lines stay in order when it changes its log, because the job of the
new log waits until the daemon's other jobs have caught up.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from itertools import count

from lowsuper.control.protocol import RequestError, error_response
from lowsuper.control.server import PARK
from lowsuper.control.worker import CAUGHT_UP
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
        self._by_name: dict[str, set[int]] = {}  # of each daemon's jobs, of which some have ended
        self._awaited: dict[int, set[int]] = {}  # of those that must catch up before a job goes on

    def add(self, names: list[str], create: JobFactory, *, is_polled: bool = False) -> int:
        """Add the job of some daemons, and return its index.

        A polled job is resumed whenever the connection is.
        """
        index = next(self._indexes)
        job = self._detect_catch_up(index, create(partial(self._resume, index)))
        self._jobs[index] = self._hold(index, _align(names, job))
        self._due.add(index)
        if is_polled:
            self._polled.add(index)
        for name in names:
            self.put_last(index, name)
        return index

    def put_last(self, index: int, name: str) -> None:
        """Hold a job's output until the other jobs of a daemon have caught up."""
        others = {each for each in self._by_name.get(name, ()) if each in self._jobs} - {index}
        self._by_name[name] = others | {index}
        if others and index in self._jobs:
            self._release(index)  # so that jobs never wait for each other
            self._awaited.setdefault(index, set()).update(others)
            self._due |= others

    def _release(self, index: int) -> None:
        """Let no job wait for this one any longer."""
        for waiter, awaited in [*self._awaited.items()]:
            awaited.discard(index)
            if not awaited:
                del self._awaited[waiter]
                self._due.add(waiter)

    def _detect_catch_up(self, index: int, job: ResponseJob) -> ResponseJob:
        has_caught_up = index not in self._polled
        for chunk in job:
            if isinstance(chunk, int):
                if has_caught_up:
                    self._release(index)
                yield chunk
                continue
            if chunk and index in self._polled:
                has_caught_up = chunk.endswith(CAUGHT_UP)
            yield chunk.replace(CAUGHT_UP, b"")

    def _hold(self, index: int, job: ResponseJob) -> ResponseJob:
        """Wait before a line. The job has opened its log by then, so it misses nothing."""
        is_partial = False
        for chunk in job:
            if isinstance(chunk, bytes):
                while index in self._awaited and not is_partial:
                    yield PARK
                is_partial = not chunk.endswith(b"\n")
            yield chunk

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
        self._release(index)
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
