"""Configuration and fixtures shared by all tests."""

from __future__ import annotations

import contextlib
import os
import re
import signal
from collections import Counter

import pytest
from hypothesis import HealthCheck, settings

from tests.support.effort import times

settings.register_profile(
    "lowsuper",
    settings.default,
    deadline=None,  # the duration of an example is meaningless on a busy host
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=os.environ.get("SEED") != "random",
    max_examples=times(settings.default.max_examples),
)
settings.load_profile("lowsuper")

# A background job or nohup ignores these signals, and every child would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)
signal.signal(signal.SIGQUIT, signal.SIG_DFL)

pytest_plugins = ["endless", "guards", "schedule", "skips", "temporary", "timing_retry"]
pytest_plugins += ["tests.support.spawn.spawn_fixtures"]
collect_ignore = ["example"]  # a separate project, run by test_example.py


@pytest.fixture(autouse=True)
def no_descriptor_leaks():
    """Fail a test that leaks a file descriptor."""
    before = count_descriptors()
    yield
    assert not count_descriptors() - before


def count_descriptors() -> Counter[str]:
    """Count the open descriptors by path, or by type such as `pipe:`."""
    found: Counter[str] = Counter()
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # listdir's own descriptor
            found[re.sub(r"\[\d+\]$", "", os.readlink(f"/proc/self/fd/{fd}"))] += 1
    return found
