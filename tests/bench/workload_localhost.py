"""A private localhost

An ordinary user runs an empty command beside Redis from a cached image, with and without
``--private-localhost``. The values are medians of 21 alternating runs, and of their differences.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator

from tests.bench.workload import Samples, Table
from tests.bench.workload_rootless import FIRST_PORT, enter_host, finish, start_run

ROUNDS = 21
TIME_LIMIT = 200
OPTIONS = {"without": (), "with the option": ("--private-localhost",)}
ROWS = "Until the command starts, ms", "Whole run, ms"


def time_run(options: tuple[str, ...]) -> tuple[float, float]:
    """Return the values for `ROWS`."""
    started_at = time.perf_counter()
    process = start_run(FIRST_PORT, *options)
    ready_at = time.perf_counter()
    finish(process)
    ended_at = time.perf_counter()
    time.sleep(0.1)  # for the processes that are still exiting
    return 1000 * (ready_at - started_at), 1000 * (ended_at - started_at)


def measure(quick: bool) -> Iterator[Table]:
    samples = Samples()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        enter_host(directory)
        time_run(())  # fills the caches
        for index in range(1 if quick else ROUNDS):
            times = {x: time_run(OPTIONS[x]) for x in sorted(OPTIONS, reverse=index % 2 == 0)}
            for row, usual, private in zip(ROWS, *map(times.get, OPTIONS), strict=True):
                for column, value in zip(OPTIONS, (usual, private), strict=True):
                    samples.add(row, column, value)
                samples.add(row, "added", private - usual)
    yield Table("Redis", samples.medians())
