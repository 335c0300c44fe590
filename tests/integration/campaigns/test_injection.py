"""The master reports an injected system call error and keeps running."""

from __future__ import annotations

import random
import signal

import pytest

from tests.integration.campaigns.injection import (
    ERRORS,
    TEXT,
    Injection,
    Trace,
    find_leftovers,
    try_one,
)
from tests.support.effort import times
from tests.support.events import REEXECUTED
from tests.support.masters import needs_root

pytestmark = needs_root

SEED = 7
COUNT = max(2, times(2))
KNOWN = (
    Injection("epoll_ctl", "ENOMEM", 3),  # the first client
    Injection("openat2", "EAGAIN", 1),  # a concurrent rename in the pidfile's path
    Injection("pidfd_open", "EMFILE", 5),  # the process that reads the files again
    Injection("read", "EIO", 61),  # what that process has read
)

STARTUP_CALLS = (
    "epoll_ctl",
    "flock",
    "inotify_add_watch",
    "mkdirat",
    "openat2",
    "pidfd_open",
    "pipe2",
)
"""Calls that Python itself does not make before."""


@pytest.mark.slow
@pytest.mark.parametrize("injection", KNOWN, ids=str)
def test_master_survives_known_error(tmp_path, injection):
    assert try_one(tmp_path, injection) == ""


def test_master_survives_random_errors(tmp_path):
    """`injection.py` runs more cases and replays a failure."""
    source = random.Random(SEED)
    for number in range(COUNT):
        call = source.choice(sorted(ERRORS))
        injection = Injection(call, source.choice(ERRORS[call]), source.randint(1, 60))
        (tmp_path / str(number)).mkdir()
        assert try_one(tmp_path / str(number), injection) == ""


def test_error_at_startup_is_reported_or_survived(tmp_path):
    source = random.Random(SEED)
    for number in range(COUNT):
        call = source.choice(STARTUP_CALLS)
        injection = Injection(call, source.choice(ERRORS[call]), source.randint(1, 8))
        (tmp_path / str(number)).mkdir()
        assert try_one(tmp_path / str(number), injection, at_start=True) == ""


@pytest.mark.slow
def test_failed_event_loop_causes_a_reexec(masters):
    """After three recoveries within a minute, the master shuts down cleanly."""
    master = masters.start(TEXT.format(0).rpartition("attach")[0])
    tracer = Trace(master, masters.directory / "trace", Injection("epoll_wait", "ENOMEM", "1..4"))
    master.signal(signal.SIGUSR1)
    for _ in range(3):
        master.wait_line("the event loop has failed: OSError")
        master.wait_line(REEXECUTED)
    master.wait_line("failed 3 times")
    master.wait_event("ShutdownStarted", count=3)
    assert master.wait() == 125
    assert master.has_event("ShutdownCompleted")
    assert len(master.find_events("DaemonStarted")) == 3
    tracer.read()
    find_leftovers(master, masters.directory)
