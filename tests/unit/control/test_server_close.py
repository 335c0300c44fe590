"""What the control server still sends when the master exits."""

from __future__ import annotations

import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from lowsuper.control.server import CHUNK_SIZE, LATER, ControlServer
from lowsuper.linux.loop import EventLoop

ROOT = SimpleNamespace(uid=0, permits=lambda _: True)


@pytest.mark.parametrize("rest", [b"}\n", b" " * CHUNK_SIZE + b"}\n"], ids=["short", "long"])
def test_response_that_has_begun_is_completed(rest):
    begun = []

    def dispatch(_request, _connection):
        yield b"{"
        begun.append(True)
        yield LATER  # the loop ends before the next turn
        yield rest

    ours, theirs = socket.socketpair()
    with closing(EventLoop()) as loop, ours, ours.makefile("rb") as reader:
        server = ControlServer(loop, SimpleNamespace(dispatch=dispatch, is_settled=False), None)
        server.add_client(theirs, ROOT, b'{"do":"status"}\n')
        while not begun:
            loop.run_once(lambda: None)
        server.close()
        assert reader.read() == b"{" + rest
