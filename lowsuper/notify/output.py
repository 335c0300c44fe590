"""Readiness by output: a line that the daemon writes matches a regular expression.

The lines come from a relay (`notify.relay`) where `needs_relay` says so. Otherwise the log is read
from where it ended when the daemon was started. `notify.matcher` does the matching.
"""

from __future__ import annotations

import marshal
import os
from functools import partial

from lowsuper.core.errors import KernelError
from lowsuper.linux.inotify import look_at
from lowsuper.log.streams import is_managed, read_ring
from lowsuper.notify.helper import Helper
from lowsuper.notify.matcher import BUDGET, DONE, FORGET, FOUND, LINES, WATCH, serve

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    from lowsuper.core.model import DaemonSpec
    from lowsuper.linux.inotify import Look
    from lowsuper.linux.loop import Loop
    from lowsuper.log.tail import Rings
    from lowsuper.notify.probes import Crew, Prober
    from lowsuper.notify.relay import Capture

NAME = "lowsuper-match"
CHUNK = 48 * 1024  # bytes of lines in one request


class Matcher:
    """Shares one worker among probes, one request at a time. Without probes there is no worker."""

    def __init__(self, loop: Loop, *, opens_files: bool) -> None:
        """Create an idle matcher. Its worker stays privileged only if `opens_files` is set."""
        self._loop, self._serve = loop, partial(serve, opens_files=opens_files)
        self._helper: Helper | None = None
        self._probes: dict[int, OutputProbe] = {}
        self._queue: dict[int, None] = {}  # an ordered set of the jobs that have a request
        self._count = 0
        self._is_busy = False

    def add(self, probe: OutputProbe) -> int:
        """Return a new job number.

        Raises:
            OSError: the worker could not be started.
        """
        if self._helper is None:
            self._helper = Helper(self._loop, NAME, self._serve, self._on_reply)
        self._count += 1
        self._probes[self._count] = probe
        return self._count

    def remove(self, number: int) -> None:
        """Cancel a job, if it still exists."""
        if self._probes.pop(number, None) is None:
            return
        if self._probes:
            self.schedule(number)
        else:
            self._reset()

    def schedule(self, number: int) -> None:
        """Let a job send its next request when the worker is free."""
        self._queue[number] = None
        self._send_next()

    def _send_next(self) -> None:
        while self._helper is not None and self._queue and not self._is_busy:
            number = next(iter(self._queue))
            del self._queue[number]
            probe = self._probes.get(number)
            operation, argument, fd = (FORGET, None, -1) if probe is None else probe.next_request()
            try:
                self._helper.send(marshal.dumps((operation, number, argument)), fd)
                self._is_busy = True
            except OSError:
                self._reset()

    def _on_reply(self, data: bytes) -> None:
        if not data:
            self._reset()
            return
        if probe := self._probes.get(int(data[1:])):
            probe.on_reply(data[:1])
        if data[:1] == DONE:
            self._is_busy = False
            self._send_next()

    def _reset(self) -> None:
        if self._helper is not None:
            self._helper.close()
        probes = self._probes
        self._helper, self._probes, self._queue, self._is_busy = None, {}, {}, False
        for probe in probes.values():
            probe.on_worker_exit()


class OutputProbe:
    """Waits for a matching line."""

    def __init__(
        self,
        prober: Prober,
        crew: Crew,
        spec: DaemonSpec,
        matchers: dict[bool, Matcher],
        *,
        capture: Capture | None,
        mark: Look,
    ) -> None:
        """Start searching the daemon's output.

        Args:
            prober: Receives the result.
            context: Locates the daemon's log.
            spec: The daemon.
            matchers: The master's matchers, by `opens_files`. A missing one is added.
            capture: The lines of this run, or None to read the log.
            mark: The end of the log before the start, or None if there was no log.
        """
        assert spec.ready is not None
        self._prober, self._crew, self._spec = prober, crew, spec
        self._expression, self._capture, self._mark = spec.ready.target, capture, mark
        self._path = _path_of(spec) if capture is None else ""
        opens_files = bool(self._path)
        self._matcher = matchers.setdefault(
            opens_files, Matcher(crew.loop, opens_files=opens_files)
        )
        self._source: tuple[int, str, int, Look] | None = None
        self._fd, self._number = -1, 0
        self._is_registered = False
        self._sent = 0  # bytes of the capture that the worker has not acknowledged
        self._begin()

    def _begin(self) -> None:
        self._prober.attempt(self._register, self._begin)
        if self._capture is not None:
            self._capture.consume(0, may_block=bool(self._number))

    def _register(self) -> None:
        self._close_source()
        if self._capture is None:
            rings, uid = self._crew.find_output(self._spec)
            self._fd, place = open_source(self._spec, rings)
            self._source = place, self._path, uid, self._mark
        self._number = self._matcher.add(self)
        if self._capture is not None:
            self._capture.on_lines = partial(self._matcher.schedule, self._number)
        self._prober.find(f"no output line matches {self._expression}")
        self._matcher.schedule(self._number)

    def next_request(self) -> tuple[int, Any, int]:
        """Return the operation, its argument, and a descriptor to pass or -1."""
        if self._capture is None or not self._is_registered:
            return WATCH, (self._expression, self._source), self._fd
        self._sent = self._capture.lines.rfind(b"\n", 0, CHUNK) + 1
        return LINES, bytes(self._capture.lines[: self._sent]), -1

    def on_reply(self, reply: bytes) -> None:
        """Handle a verdict or an acknowledgement."""
        if reply == FOUND:
            self._prober.succeed()
        elif reply == DONE:
            self._is_registered = True
            self._close_source()
            if self._capture is not None:
                self._capture.consume(self._sent)
                if self._capture.lines:
                    self._matcher.schedule(self._number)
        else:
            self.close()
            what = f"matching {self._expression} exceeded {BUDGET:g} s of CPU time"
            self._prober.find(f"{what} and was aborted")

    def on_worker_exit(self) -> None:
        """Start again with a new worker, which is sent all unacknowledged lines."""
        self._number, self._sent, self._is_registered = 0, 0, False
        self._prober.unknown("the log matcher exited", self._begin)

    def _close_source(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def close(self) -> None:
        """Stop the search."""
        self._matcher.remove(self._number)
        self._close_source()
        if self._capture is not None:
            self._capture.stop()


def needs_relay(spec: DaemonSpec, daemons: Iterable[DaemonSpec]) -> bool:
    """Return whether a daemon's log might lose its line, or contain another process's line."""
    if spec.pidfile is not None:
        return False  # a smart daemon must not depend on the master
    if spec.log is None or spec.overlap or is_managed(spec):
        return True
    # Comparing only file names also catches different paths to the same directory.
    name = os.path.basename(spec.log.path)
    others = (each.log for each in daemons if each.name != spec.name and each.log is not None)
    return any(os.path.basename(log.path) == name for log in others)


def _path_of(spec: DaemonSpec) -> str:
    """Return the absolute path of the daemon's log file, or "" for other log types."""
    is_file = spec.log is not None and spec.log.kind == "file"
    return os.path.abspath(spec.log.path) if spec.log is not None and is_file else ""


def open_source(spec: DaemonSpec, rings: Rings | None) -> tuple[int, int]:
    """Open a daemon's output; return a descriptor and the offset of its ring buffer.

    The caller closes the descriptor. It is -1 for a log that is opened by path, and the offset is
    -1 without a ring buffer.

    Raises:
        KernelError: The output is not stored.
        OSError: The log is not available.
    """
    output = spec.log
    if output is not None and output.kind == "open":
        return os.dup(output.fd), -1
    if output is not None and output.kind == "file":
        return -1, -1
    if rings is None or not rings.has(spec.name):
        raise KernelError("log", 0, spec.name, "the daemon's output is not stored; add log = ring")
    return rings.open_ring(spec.name)


def find_end(spec: DaemonSpec, rings: Rings | None) -> Look:
    """Return the current end position of a daemon's log, or None if there is no log."""
    path = _path_of(spec)
    if path:
        return look_at(path)
    try:
        fd, place = open_source(spec, rings)
    except OSError:
        return None
    try:
        end = os.fstat(fd).st_size if place < 0 else read_ring(fd, place=place)[1]
        return 0, 0, end, 0
    finally:
        os.close(fd)
