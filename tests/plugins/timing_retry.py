"""Decide whether a failed run may be retried; see vagrant/provision/test.sh.

A retry is allowed only if every failure is in a test marked `timing`. Teardown failures, which
report leaked resources, never qualify, and neither do tests that run without real processes.
"""

from __future__ import annotations

from pathlib import Path

import pytest

NEVER_RETRIED = ("tests/unit/", "tests/property/", "tests/sim/")


def pytest_addoption(parser):
    parser.addoption(
        "--retry-list",
        type=Path,
        metavar="FILE",
        help="if only tests marked 'timing' fail, write their IDs to FILE",
    )


def pytest_configure(config):
    path = config.getoption("retry_list")
    if path is not None and not hasattr(config, "workerinput"):
        config.pluginmanager.register(RetryList(path))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    is_marked = item.get_closest_marker("timing") is not None
    if is_marked and report.when != "teardown" and not item.nodeid.startswith(NEVER_RETRIED):
        # Not the node ID: xdist appends the group name to it.
        report.retry_id = f"{item.parent.nodeid}::{item.name}"
    return report


class RetryList:
    """Collects the failures of all workers."""

    def __init__(self, path: Path):
        self._path = path
        self._ids: list[str] = []

    def pytest_runtest_logreport(self, report):
        if report.failed and hasattr(report, "retry_id"):
            self._ids.append(report.retry_id)

    def pytest_sessionfinish(self, session, exitstatus):
        is_complete = exitstatus == pytest.ExitCode.TESTS_FAILED and not session.shouldfail
        if is_complete and session.testsfailed == len(self._ids):
            self._path.write_text("".join(f"{test}\n" for test in self._ids))
