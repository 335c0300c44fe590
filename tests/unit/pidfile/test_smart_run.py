"""The run of a smart daemon, with a mock in place of its launcher."""

from __future__ import annotations

import socket
from unittest.mock import Mock

import pytest

from lowsuper.pidfile.smart_run import SmartDaemonRun


def test_released_run_does_not_write_to_its_former_channel():
    channel, peer = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with channel, peer:
        run = SmartDaemonRun(Mock(), "db", 1, post=Mock(), timeout=1)
        run.set_launch(Mock(channel_fd=channel.fileno()))
        assert run.let_survive()
        assert peer.recv(100)
        run.release()  # the number could now belong to another socket
        assert not run.let_survive()
        with pytest.raises(BlockingIOError):
            peer.recv(100, socket.MSG_DONTWAIT)
