"""Replicas and rolling restarts, with real processes and continuous requests."""

from __future__ import annotations

import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event
from time import monotonic

import pytest

from lowsuper.client import ClientError
from tests.support import control
from tests.support.live.deployments import SLEEP, connect, pids
from tests.support.masters import DEADLINE, needs_root, wait_text
from tests.support.polling import wait_until

SERVER = """
import os, select, signal, socket, sys
release = open(sys.argv[1]).read()
if release == "broken":
    sys.exit(3)
stop, wakeup = os.pipe2(os.O_NONBLOCK)
signal.signal(signal.SIGTERM, lambda *_: None)
signal.set_wakeup_fd(wakeup)
listener = socket.socket(fileno=3)
listener.setblocking(False)
os.write(4, b"\\n")
while stop not in select.select([listener, stop], [], [])[0]:
    try:
        with listener.accept()[0] as connection:
            connection.sendall(release.encode())
    except BlockingIOError:
        pass
"""
PROXY = f"[daemon:proxy]\n{SLEEP}requires = web\n"


@contextmanager
def continuous_requests(path):
    """Yield the list of responses. A refused, reset or unanswered request raises an error."""
    responses, stop = [], Event()

    def send_requests():
        while not stop.wait(0.002):
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(DEADLINE)
                connection.connect(str(path))
                responses.append(connection.recv(100).decode())

    with ThreadPoolExecutor() as pool:
        sender = pool.submit(send_requests)
        try:
            yield responses
        finally:
            stop.set()
            sender.result()


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["", "overlap = true", "restart = never"])
@pytest.mark.parametrize("command", ["restart", "apply"])
def test_no_release_loses_a_request(masters, command, keys):
    base = masters.directory
    (base / "server.py").write_text(SERVER)

    def install(release):
        path = base / (release if command == "apply" else "current")
        path.write_text(release)
        return (
            f"[daemon:web]\ncommand = {sys.executable} -I -S {base}/server.py {path}\n{keys}\n"
            f"replicas = 3\nlisten = {base}/web.sock\nready = fd:4\nmin_uptime = 50ms\n{PROXY}"
        )

    def deploy(release):
        masters.write(install(release))
        if command == "apply":
            client.apply(wait=True)
        else:
            client.restart("web", rolling=True)

    masters.start(install("v1"))
    with connect(masters) as client, continuous_requests(base / "web.sock") as responses:
        wait_until(lambda: responses, "responses")
        before = pids(client)
        deploy("v2")
        wait_until(lambda: "v2" in responses, "responses")
        assert {*before.values()} & {*pids(client, *before).values()} == {before["proxy"]}
        untouched = pids(client, "web-2", "web-3", "proxy")
        for _ in range(2):  # a second attempt must not break a second replica
            with pytest.raises(ClientError) as failure:
                deploy("broken")
            assert failure.value.code == "failed"
            assert pids(client, *untouched) == untouched
        count = len(responses)
        wait_until(lambda: len(responses) > count + 10, "responses")
        deploy("v3")
        wait_until(lambda: "v3" in responses, "responses")
        assert not any(each.rollout for each in client.status().values())
    assert set(responses) == {"v1", "v2", "v3"}


@pytest.mark.parametrize("options", ["", pytest.param("unshare = pid", marks=needs_root)])
def test_scaling_touches_only_the_difference(masters, options):
    text = f"[lowsuper]\n{options}\n{PROXY}[daemon:web]\n{SLEEP}min_uptime = 0\nreplicas = "
    masters.start(f"{text}2\n")
    with connect(masters) as client:
        before = pids(client, "proxy", "web-1")
        for count, affected in ((3, ["web-3"]), (1, ["web-2", "web-3"])):
            masters.write(f"{text}{count}\n")
            assert client.apply(wait=True)["names"] == affected
            assert pids(client, *before) == before
        assert client.status()["proxy"].requires == ["web-1"]
        client.restart("web-1", rolling=True)
        assert pids(client)["web-1"] != before["web-1"]


@pytest.mark.slow
def test_default_min_uptime_survives_reexec(masters):
    masters.start(f"[daemon:web]\n{SLEEP}replicas = 2\n")
    with control.Client(control.socket_of(masters)) as client:
        runs = client.done("restart", "web", rolling=True)["runs"]
        client.wait("ready", "web-1", past=runs)
        client.done("reexec")
        first, second = client.wait("ready", "web", past=runs)
    assert second["since"] - first["since"] >= 5


def test_smart_replicas(masters):
    base = masters.directory
    master = masters.start(
        f"[daemon:web]\ncommand = sh -c 'echo $REPLICA; exec sleep 1000'\nreplicas = 2\n"
        f"pidfile = {base}/%(replica).pid\ndaemonize = true\nlog = {base}/%(replica).log\n"
        "min_uptime = 0\n"
    )
    wait_text(base / "2.log", "2")
    with connect(masters) as client:
        client.restart("web", rolling=True)
        wait_text(base / "2.log", "2\n2\n")
        client.stop("web")
    assert master.stop() == 0


def test_rolling_restart_succeeds_if_queued_replicas_are_removed(masters):
    gate = masters.directory / "gate"
    gate.touch()
    text = f"[daemon:web]\n{SLEEP}ready = exec:test -e {gate}\nmin_uptime = 0\nreplicas = "
    masters.start(f"{text}3\n")
    with connect(masters) as client:
        client.start("web")
        gate.unlink()
        response = client.request("restart", names=["web"], rolling=True)
        masters.write(f"{text}1\n")
        client.apply()
        gate.touch()
        client.await_up(response, monotonic() + DEADLINE)
        wait_until(lambda: list(pids(client)) == ["web-1"], "removal")
        assert client.status()["web-1"].ready
        with pytest.raises(ClientError):
            client.await_up({"runs": {"web-3": 1}}, monotonic() + DEADLINE)
