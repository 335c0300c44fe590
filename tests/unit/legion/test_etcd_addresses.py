"""An etcd server stays reachable while its name cannot be looked up."""

from __future__ import annotations

import socket
from threading import Event

import pytest

from lowsuper.legion.etcd.addresses import ServerAddresses


class NameServer:
    """Answers with `ports` on the loopback address, or with `error`, once `is_up` is set."""

    def __init__(self):
        self.is_up = Event()
        self.is_up.set()
        self.ports = []
        self.error = 0
        self.queries = 0

    def getaddrinfo(self, *_, **__):
        self.queries += 1
        self.is_up.wait()
        if self.error:
            raise socket.gaierror(self.error, "no answer")
        return [(socket.AF_INET, 0, 0, "", ("127.0.0.1", port)) for port in self.ports]


@pytest.fixture
def names(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.is_up.set()


@pytest.fixture
def ports():
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        yield one.getsockname()[1], two.getsockname()[1]


def reach(addresses):
    with addresses.connect(30.0) as connection:
        return connection.getpeername()[1]


def test_silent_name_server_delays_no_connection_and_gets_one_query(names, ports):
    names.ports = [ports[0]]
    addresses = ServerAddresses("http://etcd.test:2379", 0.01)
    names.is_up.clear()
    assert [reach(addresses) for _ in range(3)] == [ports[0]] * 3
    assert names.queries <= 2


def test_new_address_is_used_at_once(names, ports):
    names.ports = [ports[0]]
    addresses = ServerAddresses("http://etcd.test:2379", 30)
    names.ports = [ports[1]]
    assert reach(addresses) == ports[1]


def test_address_outlasts_a_failed_lookup_but_not_its_name(names, ports):
    names.ports = [ports[0]]
    addresses = ServerAddresses("http://etcd.test:2379", 30)
    names.error = socket.EAI_AGAIN
    assert reach(addresses) == ports[0]
    names.error = socket.EAI_NONAME
    with pytest.raises(socket.gaierror):
        reach(addresses)


def test_address_that_worked_is_tried_first(names, ports):
    names.ports = [ports[1]]
    addresses = ServerAddresses("http://etcd.test:2379", 30)
    reach(addresses)
    names.ports = list(ports)
    assert reach(addresses) == ports[1]


@pytest.mark.parametrize("url", ["http://::1:2379", "http://[::1:2379"])
def test_malformed_url_fails_only_its_own_connections(names, url):
    addresses = ServerAddresses(url, 30)
    with pytest.raises(socket.gaierror):
        reach(addresses)


def test_addresses_that_accept_but_fail_are_tried_in_turn(names, ports):
    names.ports = list(ports)
    addresses = ServerAddresses("http://etcd.test:2379", 30)
    for port in (*ports, ports[0]):
        assert reach(addresses) == port
        addresses.report_failure()
