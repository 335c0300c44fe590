"""A live upgrade from an earlier release loses no request and no line of output."""

from __future__ import annotations

import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.control import Client, socket_of
from tests.support.events import REEXECUTED
from tests.support.live.installed import install
from tests.support.masters import DEADLINE, needs_root, wait_text
from tests.support.ports import free_port
from tests.support.releases import REEXEC_RELEASES

pytestmark = needs_root

SERVER = """
import socket
listener = socket.socket(fileno=3)
while True:
    with listener.accept()[0] as client:
        print(int(request := client.recv(20)), flush=True)
        client.sendall(request)
"""


def send_requests(port: int, finished: threading.Event) -> int:
    count = 0
    while not finished.wait(0.001):
        with socket.create_connection(("127.0.0.1", port), DEADLINE) as server:
            server.sendall(b"%d" % count)
            assert int(server.recv(20)) == count
        count += 1
    return count


@pytest.mark.slow
@pytest.mark.parametrize("commit", REEXEC_RELEASES)
def test_upgrade_under_load(masters, tmp_path, start_earlier, commit):
    (tmp_path / "server.py").write_text(SERVER)
    port, log, finished = free_port(), tmp_path / "web.log", threading.Event()
    keys = f"cmd={sys.executable} server.py,listen=127.0.0.1:{port},log={log}"
    master = start_earlier(commit, f"attach-daemon2 = name=web,{keys}\n")
    with Client(socket_of(masters)) as client, ThreadPoolExecutor() as pool:
        before = client.daemon("web")["pid"]
        load = pool.submit(send_requests, port, finished)
        try:
            wait_text(log, "100")
            install(tmp_path)
            for _ in range(2):
                client.done("reexec")
                master.wait_line(REEXECUTED)
            assert client.daemon("web")["pid"] == before
        finally:
            finished.set()
    assert master.stop() == 0
    logged = [int(line.split()[-1]) for line in log.read_text().splitlines()]
    assert logged == list(range(load.result()))
