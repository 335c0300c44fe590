"""Order and pace the tests of a parallel run."""

from __future__ import annotations

import gc
import os
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

COSTS = {"tests/vm/": 8.0, "tests/integration/campaigns/": 8.0}
"""The typical time of a test function with all its parameters, relative to that of the others."""

SLOW_DIRECTORIES = {
    # These mostly compute.
    "tests/vm": 0.92,
    "tests/integration/campaigns": 0.8,
    # These mostly wait.
    "tests/integration/examples": 0.8,
    "tests/integration/init": 0.9,
    "tests/integration/legion": 0.85,
    "tests/integration/log": 0.9,
    "tests/integration/probes": 0.9,
    "tests/integration/reexec": 0.85,
}
"""The tests of these directories start within this fraction of the run."""

CPUS = len(os.sched_getaffinity(0))
STEADY_WORKERS = 2 * CPUS
"""Any further worker starts a test only when a CPU is idle, or after `MAX_DELAY` seconds.

Some tests mostly wait and others mostly compute, so a fixed number of tests at a time would
alternate between idle CPUs and an overload that causes timeouts.
"""

MAX_DELAY = 10.0


def pytest_configure(config):
    # Keep the collection order: the largest groups are not the slowest.
    if hasattr(config.option, "loadscopereorder"):
        config.option.loadscopereorder = False


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from traversing the collected tests, which live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    if "PYTEST_XDIST_WORKER" in os.environ:
        # Skipped tests are planned separately, or they would leave gaps between the others.
        starts = plan_starts([item.nodeid for item in items if is_skipped(item)])
        starts |= plan_starts([item.nodeid for item in items if not is_skipped(item)])
        items.sort(key=lambda item: starts[item.nodeid])


def is_skipped(item: pytest.Item) -> bool:
    conditions = (mark.args[0] for mark in item.iter_markers("skipif"))
    return bool(item.get_closest_marker("skip")) or any(conditions)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol():
    if int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) >= STEADY_WORKERS:
        wait_for_idle_cpu(Path("/proc/loadavg"), MAX_DELAY)


def wait_for_idle_cpu(loadavg: Path, timeout: float) -> bool:
    """Wait until no task has to queue for a CPU; return False after the timeout."""
    deadline = time.monotonic() + timeout
    while int(loadavg.read_text().split()[3].partition("/")[0]) > CPUS:
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.03)  # the kernel has no event for an idle CPU
    return True


def plan_starts(ids: list[str]) -> dict[str, float]:
    """Return the fraction of a parallel run at which each test starts.

    Spreading each directory over the run keeps the workers from all waiting, or all emulating, at
    the same time. The run ends with short tests, so that the workers finish together.
    """
    groups = defaultdict(list)
    for test in ids:
        groups[test.partition("::")[0].rpartition("/")[0]].append(test)
    starts = {}
    for directory, tests in groups.items():
        costs = estimate_costs(tests)
        scale = SLOW_DIRECTORIES.get(directory, 1.0) / sum(costs.values())
        start = 0.0
        for test in tests:
            starts[test] = start
            start += costs[test] * scale
    return starts


def estimate_costs(ids: list[str]) -> dict[str, float]:
    """Return the relative cost of each test. The cases of a function share its cost."""
    cases = Counter(test.partition("[")[0] for test in ids)
    return {
        test: next((cost for start, cost in COSTS.items() if test.startswith(start)), 1.0)
        / cases[test.partition("[")[0]]
        for test in ids
    }
