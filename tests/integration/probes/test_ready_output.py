"""Readiness by a matching output line, for each log destination."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.events import Event
from tests.support.hosts.jails import make_root
from tests.support.live.puppets import Puppet
from tests.support.masters import needs_root, quote

STARTS = quote("sh", "-c", "echo going up; echo up 7; exec sleep 1000")


@pytest.fixture
def puppet(masters):
    puppet = Puppet(masters.directory)
    yield puppet
    puppet.close()


LOGS = ("", "log = ring", "log = {T}/log", "log = {T}/log\nlog_maxsize = 4k")


@pytest.mark.slow_matrix
@pytest.mark.parametrize("log", LOGS)
def test_line_of_each_kind_of_log(masters, puppet, log):
    """Output from before the start is ignored, whether from another program or an earlier run."""
    (masters.directory / "log").write_text("done variable 1\n")
    text = f"[daemon:puppet]\ncommand = {puppet.command}\nready = log:^done variable\n{log}\n"
    master = masters.begin(text)
    for _ in range(2):
        pid = master.wait_started("puppet")
        expect_unready(master, pid)
        puppet.send("touch", masters.directory / "other")
        expect_unready(master, pid)
        puppet.send("variable", "X")
        master.wait_event("DaemonReady", name="puppet", pid=pid)
        puppet.send("exit", 3)
    master.wait_started("puppet")
    assert master.stop() == 0


def expect_unready(master, pid):
    time.sleep(0.3)  # the output is polled at least every 250 ms
    master.expect_no_event("DaemonReady", pid=pid)


def test_immediate_line_is_not_missed(masters):
    text = "".join(
        f"[daemon:d{number}]\ncommand = {STARTS}\nready = log:^up [0-9]\n{log}\n"
        for number, log in enumerate(("", "log = ring", f"log = {masters.directory}/log"))
    )
    master = masters.start(text)
    with Client(socket_of(masters)) as client:
        client.done("restart", "*")
    master.wait_all(*(Event("DaemonReady", name=f"d{number}") for number in range(3)))
    assert master.stop() == 0


def test_runaway_regular_expression_is_abandoned(masters):
    command = quote("sh", "-c", f"echo {'a' * 60}b; exec sleep 1000")
    text = f"[daemon:web]\ncommand = {command}\nready = log:^(a+)+$\nstart_timeout = 15s\n"
    master = masters.begin(text)
    detail = "matching ^(a+)+$ exceeded 1 s of CPU time and was aborted"
    master.wait_event("StartTimedOut", name="web", detail=detail)


@pytest.mark.slow
def test_master_keeps_waiting_for_the_line_after_reexec(masters, puppet):
    text = f"[daemon:puppet]\ncommand = {puppet.command}\nready = log:^done variable\n"
    program = Path(sys.executable).with_name("lowsuper")
    prefix = ("sh", "-c", f'shift 3; exec {program} "$@"', "sh")
    master = masters.launch(str(masters.write(text)), prefix=prefix)
    master.wait_started("puppet")
    puppet.do(master, "variable", "X")
    master.wait_ready()
    puppet.send("exit", 3)
    pid = master.wait_started("puppet")
    master.wait_output("puppet at work")
    with Client(socket_of(masters)) as client:
        client.done("reexec")
    puppet.do(master, "variable", "X")
    master.wait_event("DaemonReady", name="puppet", pid=pid)
    assert master.stop() == 0


@needs_root
def test_line_in_a_jail(masters):
    root = make_root(masters.directory / "root")
    (root / "proc").mkdir()
    script = "echo up; exec busybox sleep 1000"
    text = f"[uwsgi]\nnamespace = {root}:jailed\n[daemon:web]\ncommand = /bin/sh -c '{script}'\n"
    master = masters.start(f"{text}log = {masters.directory}/log\nready = log:^up$\n")
    assert master.stop() == 0
