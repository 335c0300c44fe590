"""The examples node and pm2, with real Node.js and clients that keep their connections."""

from __future__ import annotations

import contextlib
import http.client
import re
import signal
import threading

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import DEADLINE, ROOT, find_program, send, wait_file, wait_text
from tests.support.polling import wait_until
from tests.support.ports import free_port
from tests.support.programs.real_programs import read_example

pytestmark = pytest.mark.slow

PRELOAD = ROOT / "lowsuper/examples/node-preload.cjs"
STREAM = {"Accept": "text/event-stream"}

# /held responds when the file "gate" exists, and /events never ends.
SERVER = """
const server = http.createServer((request, response) => {
  const respond = () => response.end(String(process.pid));
  if (request.url === "/events") return response.flushHeaders();
  if (request.url !== "/held") return setTimeout(respond, 5);
  fs.writeFileSync("held", "");
  const timer = setInterval(() => fs.existsSync("gate") && (clearInterval(timer), respond()), 10);
});
"""
COMMONJS = 'const fs = require("fs"), http = require("http");' + SERVER
ES_MODULE = 'import fs from "node:fs"; import http from "node:http";' + SERVER
HANDLER = """
process.on("SIGTERM", () => {
  fs.writeFileSync("signaled", "");
  server.close((error) => fs.writeFileSync("closed", error ? error.code : "cleanly"));
});
"""


class Site:
    """An example that runs as the current user, with a port and a directory of the test."""

    def __init__(self, masters):
        find_program("node")
        self.masters = masters
        self.directory = masters.directory
        self.log = self.directory / "site.log"
        self.port = free_port()

    def begin(self, example, source, keys="", replicas=1):
        if example == "pm2":  # the example node must work without another file
            (self.directory / PRELOAD.name).write_text(PRELOAD.read_text())
        (self.directory / "server.js").write_text(source.replace("PORT", str(self.port)))
        kind = "module" if source.startswith("import") else "commonjs"
        (self.directory / "package.json").write_text(f'{{"type": "{kind}"}}')
        text = read_example(
            example, site=str(self.directory), port_of_node=str(self.port), log=str(self.log)
        )
        text = text.replace("/etc/site.env", f"{self.directory}/site.env")
        text = text.replace("uid = www-data", "min_uptime = 100ms")
        return self.masters.begin(text.replace("replicas = 2", f"replicas = {replicas}") + keys)

    def start(self, *arguments, **keywords):
        return self.begin(*arguments, **keywords).wait_ready()

    def connect(self, port=None):
        connection = http.client.HTTPConnection("127.0.0.1", port or self.port, DEADLINE)
        return contextlib.closing(connection)

    def request_stop(self):
        with Client(socket_of(self.masters)) as client:
            client.done("stop", "site")


@pytest.fixture
def site(masters):
    return Site(masters)


def post(connection):
    """Return the pid of the replica. Unlike a browser, http.client never repeats a request."""
    connection.request("POST", "/")
    return int(connection.getresponse().read())


@contextlib.contextmanager
def keep_alive_load(site):
    """Keep several connections busy; yield the set of pids that have responded."""
    pids, errors, is_done = set(), [], threading.Event()

    def run():
        with site.connect() as connection:
            while not is_done.wait(0.005):
                try:
                    pids.add(post(connection))
                except (OSError, http.client.HTTPException) as error:
                    errors.append(error)
                    connection.close()

    threads = [threading.Thread(target=run) for _ in range(6)]
    for thread in threads:
        thread.start()
    try:
        wait_until(lambda: pids, "no response")
        yield pids
    finally:
        is_done.set()
        for thread in threads:
            thread.join()
    assert not errors


def read_snippet():
    return "\n".join(re.findall(r"^;   (.*)", read_example("node"), re.MULTILINE))


@pytest.mark.parametrize(
    ("example", "source"),
    [
        ("node", COMMONJS),
        ("pm2", COMMONJS + "server.listen(PORT);"),
        ("pm2", ES_MODULE + 'server.listen({ port: "PORT", host: "localhost" });' + HANDLER),
    ],
    ids=["node", "pm2", "pm2-module"],
)
def test_rolling_restart_loses_no_request(site, example, source):
    master = site.start(example, source + read_snippet() * (example == "node"), replicas=2)
    with keep_alive_load(site) as pids:
        old = {master.pid_of("site-1"), master.pid_of("site-2")}
        result = site.masters.run("restart", "--quiet", "--rolling", "site")
        assert result.returncode == 0, result.stderr
        wait_until(lambda: pids - old, "no response from a new replica")
    assert master.stop() == 0
    assert not master.has_event("DaemonKilled")


def test_application_gets_the_signal_after_its_last_request(site):
    master = site.start("pm2", COMMONJS + "server.listen(PORT);" + HANDLER)
    with site.connect() as held, site.connect() as idle:
        post(idle)
        held.request("POST", "/held")
        wait_file(site.directory / "held")
        site.request_stop()
        wait_until(lambda: post(idle) and idle.sock is None, "not asked to reconnect")
        assert not (site.directory / "signaled").exists()
        (site.directory / "gate").touch()
        assert held.getresponse().getheader("Connection") == "close"
    wait_text(site.directory / "closed", "cleanly")
    master.wait_event("DaemonStopped", name="site-1")


@pytest.mark.parametrize(
    ("method", "path", "headers", "seconds"),
    [
        ("GET", "/held", {}, "0.1"),
        ("GET", "/events", STREAM, "1000"),
        ("POST", "/events", STREAM, "0.1"),
    ],
)
def test_endless_request_does_not_keep_the_signal_back(site, method, path, headers, seconds):
    source = COMMONJS + "server.listen(PORT);" + HANDLER
    site.start("pm2", source, f"env = DRAIN_SECONDS={seconds}\n")
    with site.connect() as connection:
        connection.request(method, path, headers=headers)
        if headers:
            connection.getresponse()
        else:
            wait_file(site.directory / "held")
        site.request_stop()
        wait_file(site.directory / "signaled")
        (site.directory / "gate").touch()


def test_example_node_leaves_the_signal_to_the_application(site):
    source = COMMONJS + 'server.listen({ fd: 3 }, () => console.log("listening"));' + HANDLER
    site.start("node", source, "env = DRAIN_SECONDS=1000\n")  # a preload would keep it back
    with site.connect() as connection:
        connection.request("GET", "/held")
        wait_file(site.directory / "held")
        site.request_stop()
        wait_file(site.directory / "signaled")
        (site.directory / "gate").touch()


def test_each_port_gets_its_socket_despite_children_and_a_patched_console(site):
    other = free_port()
    (site.directory / "child.js").write_text("process.send('started')")
    source = f"""{COMMONJS}
    console.log = console.error = () => {{}};
    http.createServer((_, response) => response.end("0")).listen({other});
    require("child_process").fork("child.js").on("message", () => {{
      fs.writeFileSync("forked", process.env.NODE_APP_INSTANCE);
      server.listen(PORT, "0.0.0.0", 511, () => fs.writeFileSync("called", ""));
    }});
    """
    master = site.start("pm2", source, f"listen = 127.0.0.1:{other}\n")
    assert (site.directory / "forked").read_text() == "0"
    assert (site.directory / "called").exists()
    with site.connect() as first, site.connect(other) as second:
        assert (post(first), post(second)) == (master.pid_of("site-1"), 0)


@pytest.mark.parametrize(
    "code",
    [
        "const s = http.createServer().listen(PORT, () => s.close(() => server.listen(PORT)));",
        "server.listen(PORT, () => { throw new Error('no database'); });",
    ],
    ids=["tests-its-port", "throws"],
)
def test_application_that_does_not_serve_is_not_ready(site, code):
    master = site.begin("pm2", COMMONJS + code, "restart = never\n")
    master.wait_event("DaemonDied", name="site-1")
    wait_text(site.log, "Error")
    assert "preload: ready" not in site.log.read_text()


def test_port_without_a_listen_line_is_reported(site):
    other = free_port()
    site.begin("pm2", COMMONJS + f"server.listen({other}, '127.0.0.1');")
    wait_text(site.log, f"preload: port {other} ")


def plain_server(example):
    return COMMONJS + (read_snippet() if example == "node" else "server.listen(PORT);")


@pytest.mark.parametrize("example", ["node", "pm2"])
def test_site_returns_with_its_database(site, example):
    source = 'require("fs").readFileSync("database");' + plain_server(example)
    master = site.begin(example, source, "backoff = 10ms\n")
    for _ in range(15):  # five minutes with the default backoff
        master.wait_event("DaemonDied", name="site-1")
    assert site.masters.run("is-healthy").returncode == 3
    (site.directory / "database").touch()
    with site.connect() as connection:
        assert post(connection)


def test_broken_release_fails_the_restart_and_spares_a_replica(site):
    master = site.start("pm2", plain_server("pm2"), replicas=2)
    spared = master.pid_of("site-2")
    (site.directory / "server.js").write_text("require('missing-module')")
    assert site.masters.run("restart", "--rolling", "site").returncode == 1
    with site.connect() as connection:
        assert post(connection) == spared


@pytest.mark.parametrize("example", ["node", "pm2"])
def test_one_replica_with_overlap_loses_no_request(site, example):
    master = site.start(example, plain_server(example), "overlap = true\n")
    old = master.pid_of("site-1")
    with keep_alive_load(site) as pids:
        assert site.masters.run("restart", "--rolling", "site").returncode == 0
        wait_until(lambda: pids - {old}, "no response from the new process")


def test_example_pm2_leaves_dotenv_to_the_application(site):
    """Loaders keep a variable that is already set, so KEY must not be."""
    (site.directory / ".env").write_text('KEY="first\\nsecond"\n')
    (site.directory / "site.env").write_text("TOKEN=secret\n")
    record = 'fs.writeFileSync("seen", `${process.env.KEY} ${process.env.TOKEN}`);'
    site.start("pm2", plain_server("pm2") + record)
    assert (site.directory / "seen").read_text() == "undefined secret"


def test_streamed_response_to_a_post_is_finished(site):
    source = """require("http").createServer((_, response) => {
      response.write("first ");
      setTimeout(() => response.end("last"), 2000);
    }).listen(PORT);"""
    site.start("pm2", source)
    with site.connect() as connection:
        connection.request("POST", "/", headers=STREAM)
        response = connection.getresponse()
        site.request_stop()
        assert response.read() == b"first last"


def test_unfinished_line_does_not_hide_readiness(site):
    site.start("pm2", COMMONJS + 'server.listen(PORT, () => process.stdout.write("listening"));')


def test_health_server_replaces_a_hung_replica_and_allows_a_stop(site):
    advice = re.findall(r"^; (.*3100.*\n)", read_example("pm2"), re.MULTILINE)
    keys = "".join(advice).replace("3100", str(free_port() - 1))
    # The name is in lowercase, because `begin` replaces PORT.
    source = f"""{plain_server("pm2")}{HANDLER}
    const port = process.env["health_port".toUpperCase()];
    http.createServer((_, response) => response.end()).listen(port, "127.0.0.1").unref();
    process.on("SIGUSR2", () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0));
    """
    master = site.start("pm2", source, keys + "health_every = 1s\nstop_timeout = 3s\n")
    hung = master.pid_of("site-1")
    send(hung, signal.SIGUSR2)
    master.wait_event("DaemonKilled", name="site-1", within=60)
    with site.connect() as connection:
        assert post(connection) != hung
    assert master.stop() == 0
    assert len(master.find_events("DaemonKilled")) == 1
