"""Finding the sockets that listen on an address."""

import os
import socket
from contextlib import closing
from unittest.mock import Mock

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


@pytest.mark.parametrize(("address", "is_found"), [("192.0.2.1", True), ("0.0.0.0", False)])
def test_listener_on_an_interface_is_found_by_its_address(address, is_found):
    response = sockdiag._INET_RESPONSE.pack(socket.AF_INET, socket.inet_aton(address), 2, 0, 7)
    netlink = Mock(**{"query.side_effect": [[response], []]})
    assert bool(sockdiag.find_tcp(netlink, "192.0.2.1", 80)) == is_found
