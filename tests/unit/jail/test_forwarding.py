"""Requests that the outer process forwards just after the jailed master has exited."""

from __future__ import annotations

import errno
import json
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from lowsuper.control.permissions import ClientIdentity
from lowsuper.control.server import ControlServer
from lowsuper.jail.control import OuterRequestHandler
from lowsuper.linux.loop import EventLoop


@pytest.mark.parametrize(
    ("line", "succeeds"),
    [(b'{"do":"shutdown","wait":true}\n', True), (b'{"do":"status"}\n', False)],
)
def test_exit_of_the_jail_fails_a_request_unless_it_is_the_shutdown(line, succeeds):
    attempts = []

    def send(fields, _fds):
        attempts.append(fields)
        raise OSError(errno.EPIPE, "Broken pipe")

    outer = SimpleNamespace(is_open=True, post_master=lambda _: None, send=send)
    ours, theirs = socket.socketpair()
    theirs.setblocking(False)
    with closing(EventLoop()) as loop, ours, ours.makefile("rb") as reader:
        server = ControlServer(loop, OuterRequestHandler(loop, outer, "test"), None)
        server.add_client(theirs, ClientIdentity(1, 0, None), line)
        while not attempts:
            loop.run_once(lambda: None)
        # The end of file must not come before the exit, which it announces.
        assert (theirs.fileno() >= 0) == succeeds
        server.close()
        assert [json.loads(each)["ok"] for each in reader] == [succeeds]
