"""Measure what an action costs a master and its children."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

from tests.bench.breadth.processes import cpu_of, cpu_of_children, read_stat, until
from tests.bench.breadth.protocol import Connection
from tests.bench.breadth.table import Sample

Action = Callable[[], object]
"""Returns a float if it has run a client: the CPU time of that."""

PING_INTERVAL = 5  # milliseconds of the master's CPU time, so that an idle master is not asked


class Meter:
    def __init__(self) -> None:
        self.pids: list[int] = []  # the master, if any, and then its child in a jail
        self._stall = 0.0

    def sample(self, action: Action) -> Sample:
        """Measure an action. It may start the master, whose stall is then unknown."""
        self._settle()
        with self._watch_stalls():
            master = self._read_master()
            others = self._read_others()
            began = time.monotonic()
            client = action()
            wall = (time.monotonic() - began) * 1000
            self._settle()
        return Sample(
            client=client if isinstance(client, float) else 0.0,
            master=max(0.0, self._read_master() - master),
            others=max(0.0, self._read_others() - others),
            stall=self._stall,
            wall=wall,
        )

    def _read_master(self) -> float:
        return sum(map(cpu_of, self.pids))

    def _read_others(self) -> float:
        return sum(map(cpu_of_children, self.pids)) - sum(map(cpu_of, self.pids[1:]))

    def _settle(self) -> None:
        until(lambda: all(map(_is_idle, self.pids)), 0.005)

    @contextlib.contextmanager
    def _watch_stalls(self) -> Iterator[None]:
        self._stall = 0.0
        if not self.pids:
            yield
            return
        done = threading.Event()
        with Connection() as connection:
            # A jail's outer process answers `hello` itself, until it has forwarded the connection.
            connection.ask("legion")
            thread = threading.Thread(target=self._ping, args=(connection, done), daemon=True)
            thread.start()
            try:
                yield
            finally:
                done.set()
                thread.join()

    def _ping(self, connection: Connection, done: threading.Event) -> None:
        pid = self.pids[-1]
        answered_at = cpu_of(pid)
        with contextlib.suppress(OSError):  # the master has shut down
            while not done.wait(0.003):
                asked_at = cpu_of(pid)
                if asked_at - answered_at < PING_INTERVAL:
                    continue
                if not connection.ask("hello"):
                    return
                answered_at = cpu_of(pid)
                self._stall = max(self._stall, answered_at - asked_at)


def _is_idle(pid: int) -> bool:
    try:
        return read_stat(pid)[0] in "SZ"
    except OSError:
        return True
