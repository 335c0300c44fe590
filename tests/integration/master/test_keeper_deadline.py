"""Renewing a legion deadline through a keeper's channel."""

from __future__ import annotations

import socket

from lowsuper.process.spawn import send_fence


def test_renewal_fails_for_a_stuck_keeper_but_not_for_one_that_has_exited():
    master, keeper = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with master:
        with keeper:
            assert not all(send_fence(master.fileno(), 1) for _ in range(100_000))
        assert send_fence(master.fileno(), 1)
