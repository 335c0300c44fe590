"""Each fault wakes a master that nobody asks. The rules are in tests/sim/problem_alerts.txt."""

from __future__ import annotations

import os
import shutil
import signal
from functools import partial

import pytest

from tests.support.hosts.jails import make_root
from tests.support.masters import needs_root, send
from tests.support.polling import retry, wait_until

IMPATIENT = """\
from lowsuper.core.report import problem_alerts, problems
problem_alerts.ALERT_AFTER = 10**8
problems.MAX_BLOCKED_TIME = 2 * 10**9
"""
HEAD = """\
[lowsuper]
edition = 2
on-failure = (cat; echo "$FAILED_DAEMON/$FAILED_REASON") >>{T}/alerts
"""
WEB = "[daemon:web]\ncommand = /bin/sleep 1000\n"


@pytest.fixture
def begin(masters, tmp_path):
    """Return a function that starts a master whose problems alert almost at once."""
    (tmp_path / "sitecustomize.py").write_text(IMPATIENT)
    (tmp_path / "alerts").touch()
    return partial(masters.begin, env={"PYTHONPATH": str(tmp_path)})


def wait_alerts(path, *expected):
    def list_alerts():
        return tuple(line for line in path.read_text().splitlines() if " " not in line)

    wait_until(lambda: list_alerts() == expected, f"the alerts are not {expected}")


def wait_reviewed(master):
    master.wait_ready()
    master.wait_idle(0.7)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["", "kill-domain = shim\n"])
def test_frozen_daemon_alerts_once_and_the_master_sleeps_again(masters, begin, tmp_path, option):
    master = begin(HEAD + option + WEB)
    wait_reviewed(master)
    send(master.pid_of("web"), signal.SIGSTOP)
    wait_alerts(tmp_path / "alerts", "web/stuck")
    assert "lowsuper signal CONT web" in (tmp_path / "alerts").read_text()
    assert masters.run("reexec").returncode == 0
    master.wait_idle(0.7)
    master.expect_no_wakeup(1)
    wait_alerts(tmp_path / "alerts", "web/stuck")


@pytest.mark.slow
def test_removed_socket_alerts(begin, tmp_path):
    wait_reviewed(begin(HEAD + WEB + "listen = {T}/web.sock\n"))
    (tmp_path / "web.sock").unlink()
    wait_alerts(tmp_path / "alerts", "web/stuck")


@pytest.mark.slow
def test_output_that_nobody_reads_alerts(begin, tmp_path):
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb"), open(write_fd, "wb") as writer:
        daemon = "[daemon:web]\ncommand = sleep 3; seq 100000; exec sleep 1000\n"
        begin(HEAD + daemon, wrap_output=False, stdout=writer)
        wait_alerts(tmp_path / "alerts", "/output")


@needs_root
@pytest.mark.slow_matrix
@pytest.mark.parametrize("option", ["", "log-maxsize = 1M\n"])
def test_lost_output_of_a_jail_alerts(masters, begin, tmp_path, option):
    root = make_root(tmp_path / "root")
    (root / "alerts").touch()
    logs = tmp_path / "logs"
    logs.mkdir()
    head = HEAD.replace("{T}", "") + f"namespace = {root}\nlogto = {logs}/log\n{option}"
    head += "log-mkdir = false\n"  # or the reload would end the loss
    begin(head + "[daemon:web]\ncommand = while echo a line; do sleep 0.1; done\n")
    wait_until(lambda: (logs / "log").exists() and "a line" in (logs / "log").read_text())
    retry(lambda: shutil.rmtree(logs), OSError)  # a deleted log is created again
    wait_alerts(root / "alerts", "/output")
    assert masters.run("reload").returncode == 0
    wait_until(lambda: "output" in masters.run("is-healthy").stdout)
    assert masters.run("signal", "STOP", "web").returncode == 0  # its alert follows any repetition
    wait_alerts(root / "alerts", "/output", "web/stuck")
    assert masters.run("signal", "CONT", "web").returncode == 0
    logs.mkdir()
    wait_until(lambda: masters.run("is-healthy").returncode == 0)
