"""Recurring work leaves no reference cycles, which only the rare full collection would free."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.daemons import cycles
from tests.support.control import Client, socket_of, wait_listening
from tests.support.events import Event
from tests.support.masters import DEADLINE, RUNTIME, Master, wait_file, wait_text
from tests.support.ports import free_port

SLEEP = "command = sleep 1000\n"


class WatchedMaster:
    """A master with the daemon `d`, whose garbage can be inspected."""

    def __init__(self, masters, keys, options=""):
        self._report, self.socket = masters.directory / "cycles", socket_of(masters)
        self.text = f"[uwsgi]\n{options}\n[daemon:d]\n{keys}\n"

        class Watched(Master):
            program = (sys.executable, cycles.__file__, str(self._report))

        path, env = masters.write(self.text), {RUNTIME: str(masters.runtime)}
        self.master = masters.adopt(Watched(str(path), cwd=masters.directory, env=env))
        self.master.wait_any(Event("StartupCompleted"), "d: ")
        wait_listening(self.socket)

    def ask(self, verb, *names, **fields):
        with Client(self.socket) as client:
            return client.ask(verb, *names, **fields)

    def assert_no_cycles(self, work):
        """Repeat the work. Imports leave cycles only once, so one clean round is sufficient."""
        for _ in range(5):
            for _ in range(3):
                work()
            self.master.signal(signal.SIGUSR2)
            garbage = json.loads(wait_file(self._report).read_text())
            self._report.unlink()
            if not garbage:
                break
        self.ask("stop", "d")
        assert not garbage, f"unreachable objects: {garbage}"
        assert self.master.stop() == 0


@pytest.fixture
def server():
    """Yield an HTTP server that responds with the status in the path."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(f"HTTP/1.0 {self.path[1:]}\r\n\r\n".encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def next_line(path):
    """Wait until a line is appended to a file."""
    count = wait_file(path).read_text().count("\n")
    wait_text(path, rf"\A(.*\n){{{count + 1}}}")


@pytest.mark.slow
def test_health_checks(masters, server, tmp_path):
    closed = f"127.0.0.1:{free_port()}"
    probes = (
        *(f"http://{target}" for target in (f"{server}/200", f"{server}/500", closed)),
        *(f"tcp:{server}", f"tcp:{closed}", f"unix:{socket_of(masters)}", "unix:{T}/missing"),
        *("exec:false", "exec:{T}/missing"),
    )
    keys = f"{SLEEP}health_fails = 1000\nhealth_every = 100ms\nhealth = "
    others = "".join(f"[daemon:p{number}]\n{keys}{probe}\n" for number, probe in enumerate(probes))
    watched = WatchedMaster(masters, f"{keys}exec:echo >> {{T}}/checks\n{others}")
    watched.assert_no_cycles(lambda: next_line(tmp_path / "checks"))


LISTEN = (
    f'command = {sys.executable} -Sc "import socket, time; '
    "s = socket.create_server(('127.0.0.1', {port})); time.sleep(1000)\"\n"
)
NOTIFY = (
    f'command = {sys.executable} -Sc "import os, socket, time; '
    "socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)"
    ".sendto(b'READY=1', os.environ['NOTIFY_SOCKET'].replace('@', chr(0))); time.sleep(1000)\"\n"
)
RESTARTS = {
    "plain": SLEEP + "quick_restart = true\ntouch = {T}/touched",
    "log": "command = echo up; exec sleep 1000\nready = log:up\nlog = ring",
    "log-file": "command = echo up; exec sleep 1000\nready = log:up\nlog = {T}/log",
    "file": "command = echo >> {T}/up; exec sleep 1000\nready = file:{T}/up",
    "fd": "command = echo >&5; exec sleep 1000\nready = fd:5\nlog = {T}/log\nlog_maxsize = 1M",
    "tcp": LISTEN + "ready = tcp:127.0.0.1:{port}",
    "notify": NOTIFY + "ready = notify\nnotify_access = all\nwatchdog = 1h",
    "overlap": SLEEP + "ready = exec:true\noverlap = true\nmin_uptime = 10ms",
    "commands": SLEEP
    + "pre_start = true\npost_stop = true\non_failure = true\nstop_command = true",
    "smart": SLEEP + "pidfile = {T}/pid\ndaemonize = true",
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", RESTARTS)
def test_restarts_and_crashes(masters, kind):
    if kind == "smart":
        masters.allow_survivors()
    keys = RESTARTS[kind].replace("{port}", str(free_port()))
    watched = WatchedMaster(masters, f"{keys}\nbackoff = 10ms..20ms")

    def work():
        with Client(watched.socket) as client, Client(watched.socket) as events:
            client.done("restart", "d")
            (daemon,) = client.wait("ready", "d")
            events.done("events", "d")
            os.kill(daemon["pid"], signal.SIGKILL)
            while client.daemon("d")["pid"] in (daemon["pid"], None):
                events.next()
            client.wait("ready", "d")

    watched.assert_no_cycles(work)


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    "keys",
    [
        "command = echo >> {T}/runs\nevery = 1s\njitter = 10ms",
        "command = {T}/missing\npre_start = echo >> {T}/runs\nbackoff = 20ms..40ms",
        "command = echo >> {T}/runs\nready = log:never\nbackoff = 20ms..40ms",
    ],
    ids=["timer", "missing program", "never ready"],
)
def test_automatic_starts(masters, tmp_path, keys):
    WatchedMaster(masters, keys).assert_no_cycles(lambda: next_line(tmp_path / "runs"))


def exchange(path, request=b""):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(DEADLINE)
        connection.connect(str(path))
        if request:
            connection.sendall(request)
        with connection.makefile("rb") as response:
            return response.read()


@pytest.mark.slow
def test_on_demand_cycles(masters, tmp_path):
    code = "import socket; s = socket.socket(fileno=3); s.setblocking(1); "
    code += "[c.close() for c, _ in iter(s.accept, None)]"
    keys = "start = on-demand\nlisten = {T}/s\nidle_stop = 200ms"
    watched = WatchedMaster(masters, f'command = {sys.executable} -Sc "{code}"\n{keys}')

    def work():
        with Client(watched.socket) as client, Client(watched.socket) as events:
            events.done("events", "d")
            exchange(tmp_path / "s")
            while client.daemon("d")["pid"]:
                events.next()

    watched.assert_no_cycles(work)


@pytest.mark.parametrize("log", ["ring", "{T}/log"])
def test_control_requests(masters, log):
    watched = WatchedMaster(masters, f"{SLEEP}log = {log}")

    def work():
        for verb in ("hello", "status", "starts", "events", "diff"):
            assert watched.ask(verb)["ok"]
        assert watched.ask("why", name="d")["ok"]
        assert watched.ask("logs", name="d")["ok"]
        assert watched.ask("logs", name="d", follow=True)["ok"]
        assert not watched.ask("wait", "d", timeout=0.01, **{"for": "stopped"})["ok"]
        assert not watched.ask("start", "missing")["ok"]
        for abandoned in (b"{", b"{\n", b'{"do":"wait","names":["d"],"for":"stopped"}\n'):
            with Client(watched.socket) as client:
                client.send(abandoned)

    watched.assert_no_cycles(work)


@pytest.mark.slow
def test_reloads(masters):
    watched = WatchedMaster(masters, SLEEP)

    def work():
        masters.write(f"{watched.text}[daemon:new]\n{SLEEP}")
        assert watched.ask("apply")["ok"]
        masters.write(watched.text)
        assert watched.ask("reload")["ok"]

    watched.assert_no_cycles(work)


def test_scrapes(masters, tmp_path):
    watched = WatchedMaster(masters, SLEEP, "stats = {T}/stats\nmetrics = {T}/metrics")

    def work():
        assert watched.ask("hello")["ok"]
        assert json.loads(exchange(tmp_path / "stats"))
        assert b"lowsuper_" in exchange(tmp_path / "metrics", b"GET /metrics HTTP/1.0\r\n\r\n")
        exchange(tmp_path / "metrics", b"invalid\r\n\r\n")

    watched.assert_no_cycles(work)
