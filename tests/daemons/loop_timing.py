"""Run lowsuper with event loop timing: `loop_timing.py REPORT ARGUMENT...`.

REPORT receives a JSON line for each iteration, with the CPU time and blocked time in milliseconds
between two calls of epoll_wait(2). A spawn counts as blocked until the child execs; see CLONE_VFORK
in clone(2).
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import TextIO

from lowsuper.linux.loop import EventLoop
lazy from lowsuper.cli import main as lowsuper

SCHEDSTAT = Path("/proc/thread-self/schedstat")


def read_waits() -> int:
    """Return the nanoseconds that this thread has spent waiting on a run queue."""
    return int(SCHEDSTAT.read_text().split()[1])


class TimedEpoll:
    """An epoll wrapper that times each event loop iteration."""

    def __init__(self, epoll: object, report: TextIO):
        self._epoll, self._report = epoll, report
        self._begin: tuple[int, int, int] | None = None

    def poll(self, *arguments: object) -> object:
        """Record the iteration that just finished, then wait for events."""
        if self._begin is not None:
            wall, busy, waits = (
                now - then for now, then in zip(read_clocks(), self._begin, strict=True)
            )
            turn = {"busy": busy / 1e6, "slept": max(0, wall - busy - waits) / 1e6}
            self._report.write(f"{json.dumps(turn)}\n")
        events = self._epoll.poll(*arguments)
        self._begin = read_clocks()
        return events

    def __getattr__(self, name: str) -> object:
        return getattr(self._epoll, name)


def read_clocks() -> tuple[int, int, int]:
    return time.monotonic_ns(), time.thread_time_ns(), read_waits()


def main() -> int:
    """Run lowsuper."""
    report = Path(sys.argv.pop(1)).open("w", buffering=1)  # noqa: SIM115  # open until exit
    make = EventLoop.__init__

    def make_watched(loop: EventLoop, *arguments: object) -> None:
        make(loop, *arguments)
        loop._epoll = TimedEpoll(loop._epoll, report)

    EventLoop.__init__ = make_watched
    return lowsuper()


if __name__ == "__main__":
    sys.exit(main())
