"""The forwarder takes a large reply off a server, so that a slow client does not hold a worker."""

from __future__ import annotations

import socket
from contextlib import ExitStack

from tests.support.hosts.sites import Stack
from tests.support.live.conversations import BLOCK
from tests.support.masters import DEADLINE, needs_root

pytestmark = needs_root

WEB = "[daemon:web]\ncommand = sleep 1000\nnetwork = shop\npublish = 8080:80\n"


def test_server_can_finish_a_reply_before_its_client_reads(masters, tmp_path):
    with ExitStack() as stack:
        site = Stack(masters, tmp_path, stack)
        inside = site.start(WEB).status()["web"].pid
        listener = site.listen(inside, "::", 80)
        client = site.connect(site.host.pid, "127.0.0.1", 8080)
        with listener.accept()[0] as server:
            # Otherwise the reply would fit into the server's own buffer.
            server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 15)
            server.settimeout(DEADLINE)
            server.sendall(bytes(BLOCK))
        assert sum(map(len, iter(lambda: client.recv(BLOCK), b""))) == BLOCK
