"""What the clients of a master receive while it exits."""

from __future__ import annotations

import json
import signal
from contextlib import ExitStack

import pytest

from tests.support.control import Client, socket_of
from tests.support.hosts.jails import make_root
from tests.support.live.tracing import suspended
from tests.support.masters import needs_root, send, wait_child

HEAD = "[lowsuper]\nedition = 2\n"
LOGS = {"default": "", "ring": "log = ring\n", "file": "log = {T}/out\n"}


def describe(farewell, keys="", name="app"):
    script = f"trap '{farewell}; exit' TERM; echo up; while :; do sleep 1 & wait; done"
    return f"[daemon:{name}]\ncommand = {script}\nready = log:up\n{keys}"


def follow(masters, stack, **fields):
    client = stack.enter_context(Client(socket_of(masters)))
    client.send(
        json.dumps({"do": "logs", "name": "app", "follow": True, **fields}).encode() + b"\n"
    )
    while "lines" not in client.next():
        pass
    return client


def read_rest(client):
    return [line for response in iter(client.next, None) for line in response.get("lines", ())]


@pytest.mark.parametrize("log", LOGS)
@pytest.mark.parametrize("farewell", ["seq 2000; echo saved", "printf saved"])
def test_followers_get_the_last_line(masters, log, farewell):
    master = masters.start(HEAD + describe(farewell, LOGS[log]))
    with ExitStack() as stack:
        clients = follow(masters, stack), follow(masters, stack, names=["app"])
        assert master.stop() == 0
        for client in clients:
            assert read_rest(client)[-1].endswith("saved")


def test_worker_continues_if_all_processes_are_signalled(masters):
    master = masters.start(HEAD + describe("sleep 0.2; echo saved", LOGS["file"]))
    with ExitStack() as stack:
        client = follow(masters, stack)
        send(wait_child(master.pid, "lowsuper-worker"), signal.SIGTERM)
        assert master.stop() == 0
        assert read_rest(client)[-1].endswith("saved")


@pytest.mark.slow
@pytest.mark.parametrize("log", ["ring", "file"])
def test_client_that_never_reads_does_not_keep_the_master(masters, log):
    master = masters.start(HEAD + describe("seq 200000", LOGS[log]))
    with ExitStack() as stack:
        follow(masters, stack)
        assert master.stop() == 0


@needs_root
@pytest.mark.slow
def test_hung_worker_does_not_keep_the_master(masters):
    master = masters.start(HEAD + describe("echo saved", LOGS["file"]))
    with ExitStack() as stack:
        client = follow(masters, stack)
        with suspended(wait_child(master.pid, "lowsuper-worker")):
            master.signal(signal.SIGTERM)
            assert read_rest(client) == []
    assert master.wait() == 0


@needs_root
@pytest.mark.slow
@pytest.mark.usefixtures("own_mounts")
@pytest.mark.parametrize("attempt", range(3))
def test_requested_kill_of_a_jail_is_no_timeout(masters, tmp_path, attempt):
    head = f"{HEAD}namespace = {make_root(tmp_path / f'root{attempt}')}\n"
    masters.start(head + describe("sleep 1000", "stop_timeout = 1m\n"))
    with Client(socket_of(masters)) as client:
        client.send(b'{"do":"shutdown","wait":true,"kill":true}\n')
        assert not any(each.get("killed") for each in iter(client.next, None))
