"""Test how lowsuper-init reports exit statuses that the kernel does not provide."""

from __future__ import annotations

import os
import socket
import time
from types import SimpleNamespace

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.init.channel import MESSAGE, REAPED, VARIABLE, open_channel
from lowsuper.linux import pidfd as process
from lowsuper.linux.loop import EventLoop
from lowsuper.pidfile import smart_run as smart
from lowsuper.pidfile.smart_run import SmartDaemonRun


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
    channel, world, tell = init
    # Simulate Linux 6.12, which reports the exit but not the exit status.
    monkeypatch.setattr(process, "exit_info", lambda pidfd: None)
    pid = os.fork()
    if pid == 0:
        os._exit(7)
    pidfd = os.pidfd_open(pid)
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
