"""A faulty device does not keep the master from sending its other messages to lowsuper-init."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.machine import REBOOT, MachineSpec
from lowsuper.init.channel import (
    DOWN,
    MESSAGE,
    REAPED,
    SHUTDOWN,
    VARIABLE,
    WATCHDOG,
    InitChannel,
    open_channel,
)
from lowsuper.linux import pidfd as process
from lowsuper.linux.loop import EventLoop
from lowsuper.pidfile import smart_run as smart
from lowsuper.pidfile.smart_run import SmartDaemonRun
from lowsuper.process.spawn import HELPER
from tests.support.hosts.reboot import WITHOUT_REBOOT
from tests.support.masters import DEADLINE
from tests.support.pidfds import pidfd_open


@pytest.fixture
def connection():
    """Return a channel and lowsuper-init's end of its socket."""
    init, master = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with init, master:
        yield InitChannel(master), init


def configure(channel, **settings):
    unset = dict.fromkeys(("jail", "logto", "logto2", "state_dir"))
    channel.adapt(Mock(machine=MachineSpec(**settings), daemons=(), **unset))


def test_shutdown_finishes_if_the_seed_and_the_log_are_unwritable(connection, tmp_path):
    channel, init = connection
    configure(channel, random_seed=str(tmp_path / "missing/seed"))
    init.send(MESSAGE.pack(SHUTDOWN, REBOOT, 1000))
    channel.receive()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "write", Mock(side_effect=OSError(errno.ENOSPC, "disk full")))
        channel.finish()
    assert MESSAGE.unpack(init.recv(MESSAGE.size)) == (DOWN, REBOOT, 0)


@pytest.mark.parametrize(
    ("action", "buttons", "lines"),
    [("poweroff", 0, 1), ("reboot", 0, 1), ("none", 0, 0), ("poweroff", 1, 0)],
)
def test_missing_power_button_is_logged(connection, monkeypatch, action, buttons, lines):
    channel, _ = connection
    monkeypatch.setattr(
        "lowsuper.init.channel.open_buttons",
        lambda: [os.open(os.devnull, os.O_RDONLY) for _ in range(buttons)],
    )
    configure(channel, power_button=action)
    channel.attach(master := Mock(**{"loop.now.return_value": 0}), None)
    assert master.log_line.call_count == lines


def test_watchdog_starts_if_a_power_button_cannot_be_opened(connection, monkeypatch):
    channel, init = connection
    error = OSError(errno.ENODEV, "unplugged")
    monkeypatch.setattr("lowsuper.init.channel.open_buttons", Mock(side_effect=error))
    monkeypatch.setattr("lowsuper.init.channel.open_watchdog", lambda timeout: (-1, timeout))
    configure(channel, watchdog=8 * SECOND)
    channel.attach(master := Mock(**{"loop.now.return_value": 0}), None)
    master.log_line.assert_called_once_with(str(error))
    assert MESSAGE.unpack(init.recv(MESSAGE.size)) == (WATCHDOG, 2000, 8)


class World:
    observer = None

    def __init__(self):
        self.loop = EventLoop()
        self.context = SimpleNamespace(attempt=lambda call: call(), reap=lambda: True)

    def log_line(self, line):
        raise AssertionError(line)


@pytest.fixture
def init(monkeypatch):
    """Return a channel attached to a world without a master, and the test's end of it."""
    button = "lowsuper.init.channel.open_buttons"  # without one, the channel logs a line
    monkeypatch.setattr(button, lambda: [os.open(os.devnull, os.O_RDONLY)])
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    channel = open_channel({VARIABLE: str(theirs.detach())})
    world = World()
    channel.attach(world, None)
    yield channel, world, lambda pid, status: ours.send(MESSAGE.pack(REAPED, pid, status))
    world.loop.close()
    channel.close()
    ours.close()


def run_until(loop, found):
    end = time.monotonic() + 20
    loop.set_timer("deadline", loop.now() + 20_000_000_000, lambda: None)
    while not found:
        assert time.monotonic() < end
        loop.run_once(lambda: None)


@pytest.mark.parametrize("comes_first", [True, False])
def test_exit_status_of_adopted_daemon_comes_from_init(init, monkeypatch, comes_first):
    """Test how lowsuper-init reports exit statuses that the kernel does not provide."""
    channel, world, tell = init
    # Simulate Linux 6.12, which reports the exit but not the exit status.
    monkeypatch.setattr(process, "exit_info", lambda pidfd: None)
    pid = os.fork()
    if pid == 0:
        os._exit(7)
    pidfd = pidfd_open(pid)
    events = []
    timeout = 10 * SECOND  # must not expire before the status is read
    daemon_run = SmartDaemonRun(
        world.loop, "db", 1, post=events.append, timeout=timeout, status_source=channel
    )
    tell(pid, 9 << 8)  # an earlier process with the same pid
    channel.receive()
    daemon_run.watch_main(smart.ProcessId(pid, 1), pidfd)
    if comes_first:
        tell(pid, 7 << 8)
        channel.receive()
        os.waitpid(pid, 0)
    else:
        world.loop.set_timer("reaped", world.loop.now() + 20_000_000, lambda: tell(pid, 7 << 8))
    run_until(world.loop, events)
    assert [event.status for event in events] == [7 << 8]
    daemon_run.release()
    if not comes_first:
        os.waitpid(pid, 0)


def test_exit_status_is_passed_on():
    """lowsuper-init under a parent that ignores SIGCHLD."""
    init = Path(HELPER).with_name("lowsuper-init")
    command = ["env", "--ignore-signal=CHLD", init, "--", "sh", "-c", "exit 7"]
    if not os.geteuid():
        command[:0] = WITHOUT_REBOOT
    assert subprocess.run(command, timeout=DEADLINE, check=False).returncode == 7
