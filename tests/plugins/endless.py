"""Fail a quick test that loops for ever. The limit is CPU time, so a busy host cannot reach it."""

from __future__ import annotations

import signal

import pytest

from tests.support.effort import times


@pytest.fixture(autouse=True)
def no_endless_loop(request):
    is_quick = request.node.nodeid.startswith(("tests/unit/", "tests/sim/", "tests/property/"))
    if is_quick and not request.node.get_closest_marker("slow"):
        signal.signal(signal.SIGPROF, lambda *_: pytest.fail("the test seems to loop for ever"))
        signal.setitimer(signal.ITIMER_PROF, max(60, times(240)), 1)
    yield
    signal.setitimer(signal.ITIMER_PROF, 0)
