"""Finding the sockets that listen on an address."""

import os
import socket
from contextlib import closing

import pytest

from lowsuper.linux import sockdiag
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, NetlinkClient


@pytest.fixture
def netlink():
    with closing(NetlinkClient(socket.socket(NETLINK, socket.SOCK_RAW, SOCK_DIAG))) as client:
        yield client


def test_datagram_socket_with_a_client_is_found(netlink):
    kind = socket.AF_UNIX, socket.SOCK_DGRAM
    with socket.socket(*kind) as server, socket.socket(*kind) as client:
        server.bind("")
        client.connect(server.getsockname())
        found = sockdiag.find_unix(netlink, server.getsockname(), None)
        assert [each.inode for each in found] == [os.fstat(server.fileno()).st_ino]
