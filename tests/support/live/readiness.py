"""Expectations about the readiness of daemons, and about an idle master."""

from __future__ import annotations

import os
import time


def expect_idle(master):
    master.expect_no_wakeup(1.0)


def begin(masters, puppet, keys, more=""):
    master = masters.begin(more + puppet.line(keys))
    master.wait_started("puppet")
    master.wait_output("puppet at work")
    return master


def expect_ready(master, name="puppet"):
    master.wait_event("DaemonReady", name=name)
    master.wait_ready()


def expect_unready(master):
    """Assert that the daemon is not ready, after allowing time for a false positive."""
    time.sleep(0.1)  # the initial probe interval is 20 ms
    master.expect_no_event("DaemonReady")
    master.expect_no_event("StartupCompleted")


LINUX = tuple(map(int, os.uname().release.split("-")[0].split(".")[:2]))
