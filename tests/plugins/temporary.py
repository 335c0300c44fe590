"""Remove the temporary directory of a test that has passed.

A full run would otherwise leave 5 GB on the disk. pytest's own tmp_path_retention_policy is unsafe
here: it removes the directory while other fixtures may still have parts of the host mounted in it.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

HAS_FAILED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        item.stash[HAS_FAILED] = True
    if report.when == "teardown" and HAS_FAILED not in item.stash:
        path = item.funcargs.get("tmp_path")
        if path is not None and not may_contain_mounts(path):
            shutil.rmtree(path, ignore_errors=True)
    return report


def may_contain_mounts(path: Path) -> bool:
    # Unlike its parents, the last component has no character that mountinfo escapes.
    return f"/{path.name}".encode() in Path("/proc/thread-self/mountinfo").read_bytes()
