"""A faulty device does not keep the master from sending its other messages to lowsuper-init."""

from __future__ import annotations

import errno
import os
import socket
from unittest.mock import Mock

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.machine import REBOOT, MachineSpec
from lowsuper.init.channel import DOWN, MESSAGE, SHUTDOWN, WATCHDOG, InitChannel


@pytest.fixture
def connection():
    """Return a channel and lowsuper-init's end of its socket."""
    init, master = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with init, master:
        yield InitChannel(master), init


def configure(channel, **settings):
    channel.adapt(
        Mock(machine=MachineSpec(**settings), daemons=(), jail=None, logto=None, logto2=None)
    )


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
