"""Only what a daemon's own run does makes it ready or healthy."""

from __future__ import annotations

import os
import signal
import socket

import pytest

from tests.support.control import Client, socket_of
from tests.support.live.puppets import Puppet
from tests.support.live.readiness import expect_ready, expect_unready
from tests.support.polling import wait_until


@pytest.fixture
def puppet(masters):
    masters.allow_survivors()
    puppet = Puppet(masters.directory)
    yield puppet
    puppet.close()


@pytest.mark.parametrize("is_connected", [False, True])
def test_removed_notification_socket_is_recreated(masters, puppet, is_connected):
    master = masters.begin(puppet.line("ready=notify"))
    master.wait_output("puppet at work")
    path = puppet.do(master, "variable", "NOTIFY_SOCKET")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connected:
        connected.connect(path)
        os.unlink(path)
        wait_until(lambda: os.path.exists(path))
        if is_connected:
            connected.send(b"READY=1")
            master.wait_line("rejected notification")  # so it was received
    puppet.send("notify READY=1")
    expect_ready(master)


def test_smart_daemon_that_is_starting_can_still_notify_after_a_reload(masters, puppet):
    keys = "pidfile={T}/puppet.pid,daemonize,ready=notify"
    master = masters.begin(puppet.line(keys))
    master.wait_output("puppet at work")
    puppet.do(master, "barrier", "STATUS=recovering")
    masters.write(puppet.line(f"{keys},watchdog=1h"))
    master.signal(signal.SIGHUP)
    pid = master.wait_found("puppet")
    expect_unready(master)
    puppet.send("notify READY=1")
    master.wait_event("DaemonReady", name="puppet", pid=pid)


@pytest.mark.parametrize(("command", "is_ready"), [("cp -p template", True), ("chmod 600", False)])
def test_old_ready_file_counts_only_if_it_is_written_again(masters, command, is_ready):
    for name in ("template", "ready"):
        (masters.directory / name).write_text("1.0")
        os.utime(masters.directory / name, (1, 1))
    master = masters.begin(
        f"[daemon:puppet]\ncommand = sleep 0.05; {command} ready; echo done; exec sleep 1000\n"
        "chdir = {T}\nready = file:ready\n"
    )
    master.wait_output("^done")
    (expect_ready if is_ready else expect_unready)(master)


def test_log_probe_goes_on_with_new_settings(masters):
    text = (
        "[daemon:puppet]\nchdir = {T}\nready = log:^serving\nhealth = exec:true\n"
        "command = until [ -e go ]; do sleep 0.05; done; echo serving; exec sleep 1000\n"
    )
    master = masters.begin(text)
    master.wait_started("puppet")
    masters.write(text + "probe_timeout = 20s\n")
    with Client(socket_of(masters)) as client:
        client.send(b'{"do": "apply"}\n')
        master.wait_line("appl")
        (masters.directory / "go").touch()
        master.wait_event("DaemonReady", name="puppet")


def test_log_probe_finds_a_line_that_the_program_writes_to_its_log_by_name(masters):
    master = masters.begin(
        "[daemon:puppet]\nchdir = {T}\nready = log:^serving\nlog = {T}/own.log\n"
        "command = echo serving >>own.log; exec sleep 1000\n"
    )
    master.wait_event("DaemonReady", name="puppet")
