"""What the jailed master makes of the outer process's messages."""

from __future__ import annotations

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from tempfile import TemporaryFile

import pytest

from lowsuper.jail import channel
from lowsuper.master.jail import outer as requests


@pytest.fixture
def pair():
    outer, inner = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with outer, inner:
        yield outer, channel.InnerChannel(inner, "web", 1)


def offer(pair, number):
    outer, inner = pair
    with TemporaryFile(buffering=0) as file:
        file.write(b"{}\n" + number.encode())
        channel.send(outer, "daemons", number, fds=(file.fileno(),))
    inner.handle_pending()


def test_jail_confirms_the_configuration_that_it_has_read_and_not_a_later_one(pair):
    _, inner = pair
    offer(pair, "1")
    assert inner.take_daemons() == b"1"
    offer(pair, "2")
    assert inner.taken_offer == "1"


@pytest.mark.parametrize("error", ["", "the port is in use", None])
def test_apply_succeeds_only_if_the_outer_process_confirms_it_however_late(
    pair, monkeypatch, error
):
    outer, inner = pair
    monkeypatch.setattr(requests, "TIMEOUT", 0.001)
    with ThreadPoolExecutor() as pool:
        result = pool.submit(requests.OuterProcess(inner, print).confirm_offer)
        _, (fd,) = channel.receive(outer)
        with socket.socket(fileno=fd) as master:
            time.sleep(0.05)  # the delay is the subject of this test
            if error is not None:
                channel.send(master, "error", error)
    assert bool(result.result()) == (error != "")


def test_client_is_disconnected_if_a_descriptor_of_its_message_was_lost(pair):
    outer, inner = pair
    client, accepted = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with client:
        with accepted:
            channel.send(outer, "client", "2", "0", "*", fds=(accepted.fileno(),))
        inner.handle_pending()
        assert client.recv(1) == b""


def test_each_of_two_concurrent_applies_finds_the_latest_configuration(pair):
    _, inner = pair
    offer(pair, "1")
    offer(pair, "2")
    for _ in range(2):
        assert inner.claim_offer()
        assert inner.take_daemons() == b"2"
    assert not inner.claim_offer()  # this client has not come through the outer process
