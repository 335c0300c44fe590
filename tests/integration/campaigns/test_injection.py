"""A master bears each error of the kernel: it tells, tries again or gives up, and goes on."""

from __future__ import annotations

import os
import random
import signal

import pytest

from tests.integration.injection import ERRORS, TEXT, Injection, Trace, find_leftovers, try_one
from tests.support.masters import needs_root

pytestmark = needs_root

SEED = 7
COUNT = 2 * int(os.environ.get("LOWSUPER_EFFORT", "1"))
KNOWN = (
    Injection("epoll_ctl", "ENOMEM", 3),  # the first client
    Injection("openat2", "EAGAIN", 1),  # somebody renames on the way to a pidfile
    Injection("pidfd_open", "EMFILE", 5),  # the process that reads the files again
    Injection("read", "EIO", 61),  # what that process has read
)

OF_A_START = (
    "epoll_ctl",
    "flock",
    "inotify_add_watch",
    "mkdirat",
    "openat2",
    "pidfd_open",
    "pipe2",
)
"""Calls that Python itself does not make before."""


@pytest.mark.parametrize("injection", KNOWN, ids=str)
def test_master_bears(tmp_path, injection):
    assert try_one(tmp_path, injection) == ""


def test_master_bears_errors_that_a_seed_names(tmp_path):
    """`injection.py` tries as many as one likes, and any of them again."""
    source = random.Random(SEED)
    for number in range(COUNT):
        call = source.choice(sorted(ERRORS))
        injection = Injection(call, source.choice(ERRORS[call]), source.randint(1, 60))
        (tmp_path / str(number)).mkdir()
        assert try_one(tmp_path / str(number), injection) == ""


def test_start_that_meets_an_error_is_refused_or_comes_up(tmp_path):
    source = random.Random(SEED)
    for number in range(COUNT):
        call = source.choice(OF_A_START)
        injection = Injection(call, source.choice(ERRORS[call]), source.randint(1, 8))
        (tmp_path / str(number)).mkdir()
        assert try_one(tmp_path / str(number), injection, at_start=True) == ""


def test_loop_that_fails_is_another_one(masters):
    """A few times a minute; then it is the end, in order."""
    master = masters.start(TEXT.format(0).rpartition("attach")[0])
    tracer = Trace(master, masters.directory / "trace", Injection("epoll_wait", "ENOMEM", "1..4"))
    master.signal(signal.SIGUSR1)
    for _ in range(3):
        master.wait_line("the event loop has failed: OSError")
        master.wait_line("reexec: this is lowsuper .*; its daemons run on")
    master.wait_line("it has failed 3 times in a minute")
    master.wait_line("stopping 3 daemons")
    assert master.wait() == 125
    assert master.has_said("everything has ended")
    assert master.text.count(": started, pid ") == 3
    tracer.read()
    find_leftovers(master, masters.directory)
