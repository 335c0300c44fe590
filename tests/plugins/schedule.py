"""Order the tests of a parallel run, and estimate the time that is left."""

from __future__ import annotations

import gc
import math
import os
import time
from collections import Counter, defaultdict

import pytest

COSTS = {"tests/vm/": 8.0, "tests/integration/campaigns/": 8.0}
"""The typical time of a test function with all its parameters, relative to that of the others."""

SLOW_DIRECTORIES = {
    # These mostly compute.
    "tests/vm/": 0.8,
    "tests/integration/campaigns/": 0.7,
    # These mostly wait.
    "tests/integration/examples/": 0.85,
    "tests/integration/legion/": 0.9,
    "tests/integration/reexec/": 0.85,
}
"""The tests of each directory start at even intervals within this fraction of the run."""

REPORT_INTERVAL = 30.0


def pytest_addoption(parser):
    parser.addoption(
        "--time-left", action="store_true", help="estimate the remaining time of a parallel run"
    )


def pytest_configure(config):
    # Keep the collection order: the largest groups are not the slowest.
    if hasattr(config.option, "loadscopereorder"):
        config.option.loadscopereorder = False
    if config.getoption("time_left") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Estimate(config))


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
        starts = plan_starts([item.nodeid for item in items])
        items.sort(key=lambda item: starts[item.nodeid])


def plan_starts(ids: list[str]) -> dict[str, float]:
    """Return the fraction of a parallel run at which each test starts.

    Spreading the slow tests keeps the workers from all waiting, or all emulating, at the same time.
    The run ends with short tests, so that the workers finish together.
    """
    groups = defaultdict(list)
    for test in ids:
        groups[next(filter(test.startswith, SLOW_DIRECTORIES), None)].append(test)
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


class Estimate:
    """Extrapolates from the tests that have run. Skipped tests take no time, and do not count."""

    def __init__(self, config: pytest.Config):
        self._config = config
        self._left: dict[str, float] = {}
        self._done = 0.0
        self._started = self._reported = time.monotonic()

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids):
        self._left = estimate_costs(ids)
        self._started = time.monotonic()

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and not report.skipped:
            self._done += self._left.get(report.nodeid, 0.0)
        elif report.when == "teardown":
            self._left.pop(report.nodeid, None)
        now = time.monotonic()
        if self._done and now - self._reported >= REPORT_INTERVAL:
            self._reported = now
            minutes = (now - self._started) / 60 * sum(self._left.values()) / self._done
            reporter = self._config.pluginmanager.get_plugin("terminalreporter")
            reporter.write(f"\nabout {math.ceil(minutes)} min left\n", flush=True)
