"""An unresponsive file system blocks only the request that accesses it."""

from __future__ import annotations

import ctypes
import os
import struct
import threading
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from lowsuper.control.worker import MAX_STREAMS
from lowsuper.linux.local_files import CACHE_SECONDS
from tests.support.control import Client, socket_of
from tests.support.live.tracing import suspended
from tests.support.masters import DEADLINE, need, needs_root
from tests.support.polling import wait_until

WEB = "attach-daemon2 = name=web,cmd=sleep 1000{}\n"
FOLLOW = b'{"do":"logs","name":"web","follow":true}\n'
MNT_FORCE, MNT_DETACH = 1, 2


class DeadServer:
    """A mounted file system that answers the first question (FUSE_INIT) and no other."""

    def __init__(self, place: Path):
        self.place = os.fsencode(place)
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._fd = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
        options = f"fd={self._fd},rootmode=40000,user_id=0,group_id=0,allow_other".encode()
        if self._libc.mount(b"dead", self.place, b"fuse", 6, options):
            number = ctypes.get_errno()
            os.close(self._fd)
            need(False, f"a FUSE mount: {os.strerror(number)}")
        head = struct.unpack_from("IIQ", os.read(self._fd, 1 << 17))
        body = struct.pack("IIIIHHIIHHI", 7, 31, 0, 0, 12, 10, 4096, 1, 0, 0, 0) + bytes(24)
        os.write(self._fd, struct.pack("IiQ", 16 + len(body), 0, head[2]) + body)
        self.requested = threading.Event()
        self._thread = threading.Thread(target=self._listen)
        self._thread.start()

    def _listen(self) -> None:
        """Receive the first query and do not respond."""
        try:
            os.read(self._fd, 1 << 17)
        except OSError:
            return
        self.requested.set()

    def close(self) -> None:
        self._libc.umount2(self.place, MNT_FORCE | MNT_DETACH)
        self._thread.join()
        os.close(self._fd)


@needs_root
@pytest.mark.parametrize("request_", ["logs", "follow", "why"])
@pytest.mark.timing
def test_hung_log_read_does_not_block_other_clients(masters, tmp_path, request_):
    need(os.access("/dev/fuse", os.R_OK | os.W_OK), "/dev/fuse")
    place = tmp_path / "dead"
    place.mkdir()
    log = place / "web.log"
    master = masters.start(WEB.format(f",log={log}"))
    master.wait_idle()
    time.sleep(CACHE_SECONDS)  # for so long, the master takes the directory to be still local
    server = DeadServer(place)
    try:
        with Client(socket_of(masters)) as client, Client(socket_of(masters)) as other:
            words = {
                "logs": b'{"do":"logs","name":"web"}\n',
                "follow": b'{"do":"logs","name":"web","follow":true}\n',
                "why": b'{"do":"why","name":"web"}\n',
            }
            client.send(words[request_])
            assert server.requested.wait(DEADLINE)
            began = time.monotonic()
            assert other.daemon("web")["state"] == "running"
            other.done("restart", "web") if request_ == "why" else other.done("hello")
            assert time.monotonic() - began < 1
            if request_ == "why":
                found = client.next()
                assert found["lines"] == []
                assert "read timed out" in found["no_lines"]
    finally:
        server.close()


def put_fifo(path: Path) -> None:
    os.mkfifo(path)


def put_device(path: Path) -> None:
    os.mknod(path, 0o20666, os.makedev(1, 5))  # /dev/zero


def put_huge(path: Path) -> None:
    with path.open("wb") as file:
        file.truncate(1 << 40)
        file.seek(0, os.SEEK_END)
        file.write(b"\nlast\n")


@pytest.mark.parametrize(
    ("put", "expected"),
    [(put_fifo, "not-possible"), pytest.param(put_device, "not-possible", marks=needs_root),
     (put_huge, None)],
)  # fmt: skip
def test_log_that_is_not_a_regular_file(masters, put, expected):
    log = masters.directory / "web.log"
    masters.start(WEB.format(f",log={log}"))
    log.unlink()
    put(log)
    with Client(socket_of(masters)) as client:
        began = time.monotonic()
        found = client.ask("logs", name="web", lines=1)
        assert found.get("error") == expected, found
        if expected is None:
            assert found["lines"] == ["last"]
            assert len(client.done("logs", name="web", lines=100)["lines"]) == 2
        assert time.monotonic() - began < DEADLINE / 2


@pytest.mark.slow
def test_concurrent_requests_each_get_a_response(masters):
    log = masters.directory / "web.log"
    masters.start(WEB.format(f",log={log}"))
    log.write_text("one\n")
    clients = [Client(socket_of(masters)) for _ in range(30)]
    try:
        for client in clients:
            client.send(b'{"do":"logs","name":"web"}\n{"do":"diff"}\n')
        for client in clients:
            assert client.next()["lines"] == ["one"]
            assert client.next()["changes"]["added"] == []
    finally:
        for client in clients:
            client.__exit__()


def connect_clients(masters, stack: ExitStack, count: int) -> list[Client]:
    return [stack.enter_context(Client(socket_of(masters))) for _ in range(count)]


def test_stream_limit_excludes_disconnected_clients(masters):
    log = masters.directory / "web.log"
    master = masters.start(WEB.format(f",log={log}"))
    log.write_text("one\n")
    family = master.family()
    for _ in range(3):
        with ExitStack() as stack:
            clients = connect_clients(masters, stack, MAX_STREAMS + 1)
            for client in clients:
                client.send(FOLLOW)
            errors = Counter(client.next().get("error") for client in clients)
        assert errors == {None: MAX_STREAMS, "too-many": 1}
        wait_until(lambda: master.family() <= family, "a worker has outlived its client")


@needs_root  # other users cannot have this many connections
def test_stream_is_available_as_soon_as_its_client_has_disconnected(masters):
    log = masters.directory / "web.log"
    master = masters.start(WEB.format(f",log={log}"))
    with ExitStack() as stack:
        successors = connect_clients(masters, stack, MAX_STREAMS)
        followers = connect_clients(masters, stack, MAX_STREAMS)
        for client in followers:
            client.done("logs", name="web", follow=True)
        for follower, successor in zip(followers, successors, strict=True):
            with suspended(master.pid):  # it finds the request while the old worker still runs
                successor.send(FOLLOW)
                follower.__exit__()
            assert successor.next().get("error") is None
