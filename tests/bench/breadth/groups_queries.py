"""Commands and requests that change nothing."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator

from tests.bench.breadth.bench import FOLLOW_CODES, STATUS_CODES, Bench, group, no_wait
from tests.bench.breadth.files import (
    FAST,
    HELLO,
    SLEEP,
    daemons,
    repeat,
    write,
)
from tests.bench.breadth.processes import StepError, execute, until
from tests.bench.breadth.protocol import (
    Connection,
    repeat_request,
    request,
    scrape,
)

SUPERVISORCTL = ("supervisorctl", "-c", "s.conf")


@group(1)
def fixed(bench: Bench, _count: int) -> None:
    bench.read("--version", "--help", "help ready", "example", "completion bash", "instances")
    bench.read("help autorestart", "doctor", codes=(0, 1))


@group(10, 100, 1000)
def queries(bench: Bench, count: int) -> None:
    here = os.getcwd()
    options = f"metrics = {here}/metrics\nstats = {here}/stats\n{FAST}log = %(daemon).log\n"
    with bench.running(options + daemons(count, command=HELLO)):
        bench.read("status", "status --json", "status -m", "list", "why", "why *", "tree", "plot")
        bench.read("logs", "is-healthy", "is-active *", "is-ready *", "wait --all", "diff", "apply")
        bench.read("is-failed *", "legion", codes=STATUS_CODES)
        bench.read("status d1 =", "why d1 =", "logs d1 =", "tree d1 =", "is-active d1 =")
        bench.read("wait d1 =", "exec d1 -- true =", "signal CONT *", "reset-failed")
        bench.command("wait --all --stable 100ms")
        bench.command("logs -f --timeout 500ms", codes=FOLLOW_CODES)
        bench.command("status " + repeat(count, "d{i} "), "status NAME...")
        bench.command("status " + repeat(10, "d{i}* "), "status, 10 patterns")
        time_sockets(bench)
        time_api(bench)
    bench.peer("logs", "tail", *repeat(count, "d{i}.log ").split())
    if shutil.which("supervisord"):
        time_supervisorctl(bench, count)


def time_sockets(bench: Bench) -> None:
    bench.time("protocol: hello x100 =", lambda: repeat_request(100, "hello"))
    bench.time("protocol: status d1 x100 =", lambda: repeat_request(100, "status", names=["d1"]))
    bench.time("protocol: why d1 x20 =", lambda: repeat_request(20, "why", name="d1"))
    bench.time("protocol: status", lambda: request("status"), runs=2)
    bench.time("protocol: starts", lambda: request("starts"), runs=2)
    bench.time("metrics", lambda: scrape("metrics", b"GET /metrics HTTP/1.0\r\n\r\n"), runs=2)
    bench.time("stats", lambda: scrape("stats"), runs=2)


def time_api(bench: Bench) -> None:
    bench.python("API: status, problems", "master.status(); master.problems()")
    bench.python("API: status of each", "[master.status(name) for name in master.status()]")
    bench.python("API: exec =", "master.exec('d1', ['true'])")
    bench.python("API: paused =", "with master.paused('d1'): pass")


def time_supervisorctl(bench: Bench, count: int) -> None:
    counterparts = {
        "status": "status",
        "status d1 =": "status d1",
        "logs d1 =": "tail d1",
        "diff": "reread",
        "apply": "update",
    }
    with supervisord(count) as server:
        for label, words in counterparts.items():
            bench.peer(label, *SUPERVISORCTL, *words.split(), server=server, codes=(0, 3))


@contextlib.contextmanager
def supervisord(count: int) -> Iterator[int]:
    """Run supervisord, and yield its pid."""
    write(
        "s.conf",
        "[supervisord]\nnodaemon = true\nchildlogdir = %(here)s\n"
        "[unix_http_server]\nfile = %(here)s/s.sock\n"
        "[supervisorctl]\nserverurl = unix://%(here)s/s.sock\n[rpcinterface:supervisor]\n"
        "supervisor.rpcinterface_factory = supervisor.rpcinterface:make_main_rpcinterface\n"
        # Only one program runs, because starting and stopping all would take too long.
        + repeat(count, f"[program:d{{i}}]\ncommand = {SLEEP}\nautostart = false\nstartsecs = 0\n"),
    )
    server = subprocess.Popen(["supervisord", "-c", "s.conf"], stdout=subprocess.DEVNULL)
    try:
        until(lambda: os.path.exists("s.sock"))
        execute([*SUPERVISORCTL, "start", "d1"])
        yield server.pid
    finally:
        with contextlib.suppress(OSError, StepError):
            execute([*SUPERVISORCTL, "stop", "d1"])
        server.kill()  # with so many programs, its shutdown takes over 20 seconds
        server.wait()


@group(5, 50, 500)
def failed(bench: Bench, count: int) -> None:
    with bench.running(daemons(count, "restart = no\n", "false"), wait=no_wait, label=""):
        until(lambda: request("status").count(b'"state":"failed"') == count, 0.1)
        bench.read("status", "why", "why --json")
        bench.read("is-healthy", codes=(3,))
        bench.command("start --all", codes=(1,))
        bench.command("reset-failed")


@group(2, 20, 200)
def clients(bench: Bench, count: int) -> None:
    def ask_together() -> None:
        with contextlib.ExitStack() as stack:
            connections = [stack.enter_context(Connection()) for _ in range(count)]
            for connection in connections:
                connection.send("status")
            for connection in connections:
                connection.lines.readline()

    with bench.running(FAST + daemons(50, command=HELLO), label=""):
        for label, verb, fields in (
            ("events", "events", {}),
            ("logs -f", "logs", {"name": "d1", "follow": True}),
            ("wait", "wait", {"names": ["*"], "for": "exited"}),
        ):
            with contextlib.ExitStack() as stack:
                for _ in range(count):
                    stack.enter_context(Connection()).send(verb, **fields)
                bench.command("restart --all", f"restart 50 daemons, clients in {label}")
        bench.time("status, all at once", ask_together)
