"""A daemon gets the pid that its previous run has left in the pidfile."""

from __future__ import annotations

import sys

import pytest

from tests.support.control import Client, socket_of
from tests.support.live.busy_master import BUSY_MASTER
from tests.support.masters import Master, needs_root, wait_text

pytestmark = [needs_root, pytest.mark.slow]

CONTAINER = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
CONFIG = """[daemon:db]
command = echo 4999 >/proc/sys/kernel/ns_last_pid; sleep 1000 & chmod 644 pid
pidfile = {T}/pid
stop_command = echo $MAINPID >asked
stopsignal = TERM
freq = 5m
"""


@pytest.fixture
def begin(masters):
    def start(keys=""):
        masters.allow_survivors()
        (masters.directory / "pid").write_text("5000\n")
        worker = "[daemon:worker]\ncommand = sleep 1000\nrequires = db\n"
        master = masters.begin(f"{CONFIG}{keys}\n{worker}", prefix=CONTAINER)
        started.append(master)
        master.wait_line("db: .*same pid")
        return master

    started = []
    yield start
    for master in started:
        masters.run("shutdown")
        assert master.wait() == 0


@pytest.mark.timing
def test_dependent_waits_until_the_file_is_rewritten(masters, begin):
    master = begin()
    with Client(socket_of(masters)) as client:
        assert client.daemon("worker")["state"] == "waiting"
    (masters.directory / "pid").write_text("5000\n")
    master.wait_event("DaemonStarted", within=5, name="worker")


def test_removed_file_does_not_count_as_rewritten(masters, begin, monkeypatch):
    monkeypatch.setattr(Master, "program", (sys.executable, "-c", BUSY_MASTER))
    master = begin()
    with Client(socket_of(masters)) as client:
        assert client.refused("wait", "db", timeout=0.2, **{"for": "ready"})[0] == "timeout"
    (masters.directory / "pid").write_text("5000\n")
    master.wait_started("worker")


def test_kept_file_counts_before_the_start_times_out(begin):
    master = begin("start_timeout = 3s")
    master.wait_started("worker")
    assert not master.has_event("DaemonStopping")


def test_stop_runs_the_stop_command_and_starts_no_dependent(masters, begin):
    master = begin()
    with Client(socket_of(masters)) as client:
        client.done("stop", "db")
    wait_text(masters.directory / "asked", "5000")
    master.wait_event("DaemonStopped", name="db")
    assert not master.has_event("DaemonStarted", name="worker")


def test_reload_reaches_the_daemon_and_starts_no_dependent(masters, begin):
    begin("reload_command = echo $MAINPID >reloaded")
    masters.run("reload", "db")
    wait_text(masters.directory / "reloaded", "5000")
    with Client(socket_of(masters)) as client:
        assert [client.daemon(x)["state"] for x in ("db", "worker")] == ["starting", "waiting"]


def test_exit_is_that_of_the_daemon_and_not_a_failed_launch(masters, begin):
    master = begin("restart = never")
    masters.run("signal", "KILL", "db")
    master.wait_event("DaemonDied", name="db")
