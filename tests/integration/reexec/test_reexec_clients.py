"""`lowsuper reexec` cuts no request."""

from __future__ import annotations

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import DEADLINE

pytestmark = pytest.mark.slow
MANY = "stats = {T}/stats.sock\n[daemon:w]\ncommand = sleep 1000\nreplicas = 200\nstart = manual\n"
STATUS = b'{"do":"status"}\n'


def test_busy_clients_get_every_response(masters):
    def poll(path, request):
        count = 0
        while not is_over.is_set():
            with socket.socket(socket.AF_UNIX) as client:
                client.connect(path)
                client.settimeout(DEADLINE)
                client.sendall(request)
                with client.makefile("rb") as response:
                    assert json.loads(response.readline() if request else response.read())
            count += 1
        return count

    master = masters.start(MANY)
    is_over = Event()
    requests = [(socket_of(masters), STATUS), (f"{masters.directory}/stats.sock", b"")] * 4
    with Client(socket_of(masters)) as client, ThreadPoolExecutor(len(requests)) as pool:
        polls = [pool.submit(poll, *each) for each in requests]
        try:
            client.done("reexec")
        finally:
            is_over.set()
        assert all(each.result() for each in polls)
    assert master.stop() == 0


def test_client_that_reads_late_gets_every_response(masters):
    master = masters.start(MANY)
    with Client(socket_of(masters)) as client, Client(socket_of(masters)) as slow:
        slow.send(STATUS * 20)  # the responses exceed the socket's buffer
        client.done("reexec")
        assert [len(slow.next()["daemons"]) for _ in range(20)] == [200] * 20
    assert master.stop() == 0
