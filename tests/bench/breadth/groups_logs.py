"""The output and input of daemons."""

from __future__ import annotations

import os

from tests.bench.breadth.bench import FOLLOW_CODES, Bench, group
from tests.bench.breadth.files import (
    LINE,
    daemons,
    write,
)
from tests.bench.breadth.processes import StepError, until
from tests.bench.breadth.protocol import (
    Connection,
    request,
)

BURST = "sh -c 'read go; cat data; exec sleep 600'"


def burst() -> None:
    """Let the command BURST write its data, and wait until the log has all of it."""
    request("attach", name="d0", input="go\n")
    until(lambda: b'last"' in request("logs", name="d0"), 0.2)


def follow_burst() -> None:
    with Connection() as connection:
        connection.ask("logs", name="d0", follow=True)
        request("attach", name="d0", input="go\n")
        while b'last"' not in (line := connection.lines.readline()):
            if not line:
                raise StepError("the stream has ended")


@group(640, 6400, 64000)
def ring_kb(bench: Bench, count: int) -> None:
    write("data", LINE * (count * 17) + "last\n")
    with bench.running(daemons(1, f"log = ring:{count}k\nstdin = pipe\n", BURST), label=""):
        burst()
        bench.read("logs d0 =", "why d0 =")
        bench.command("logs -f --timeout 200ms d0 =", codes=FOLLOW_CODES)
        bench.peer("logs d0 =", "tail", "data")
    write("data", LINE * 8000 + "last\n")
    with bench.running(daemons(1, f"log = ring:{count}k\nstdin = pipe\n", BURST), label=""):
        bench.time("follow 500 kB =", follow_burst)


@group(1, 10, 100)
def file_mb(bench: Bench, count: int) -> None:
    write("a.log", LINE * (count * 16384))
    with bench.running(daemons(1, "log = a.log\n"), label="run ="):
        bench.read("logs d0 =", "why d0 =", "logs --since 1h d0 =")
        bench.command(f"logs -n {count * 100} d0", "logs -n 100 for each MB", runs=2)
        bench.peer("logs d0 =", "tail", "a.log")
        bench.peer("logs -n 100 for each MB", "tail", "-n", "10000", "a.log")
        bench.peer("logs --since 1h d0 =", "grep", "-c", "^2999", "a.log", codes=(1,))
    os.rename("a.log", "data")
    with open("data", "a") as data:
        data.write("last\n")
    with bench.running(daemons(1, "log = a.log\nstdin = pipe\n", BURST), label=""):
        bench.time("write and follow it", follow_burst)


@group(9, 99, 999)
def rotated(bench: Bench, count: int) -> None:
    for number in range(1, count + 1):
        write(f"a.log.{number}", LINE * 10)
    write("data", LINE * 1280 + "last\n")
    keys = f"log = a.log\nlog_maxsize = 4k\nlog_backups = {count}\nstdin = pipe\n"
    with bench.running(daemons(1, keys, BURST), label=""):
        bench.read("logs d0 =", "logs -n 10000 d0")
        bench.time("write 80 kB", burst)


@group(40, 400, 4000)
def attach_kb(bench: Bench, count: int) -> None:
    write("data", LINE * (count * 16))
    write("line", LINE)
    text = daemons(1, "log = a.log\nstdin = pipe\n", "cat")
    text += "[daemon:quiet]\ncommand = cat >/dev/null\nlog = ring:4k\nstdin = pipe\n"
    with bench.running(text, label=""):
        bench.time("attach, no output", lambda: bench.execute("attach quiet", stdin="data"))
        bench.time("attach, echoed", lambda: bench.execute("attach d0", stdin="data"))
        bench.time("attach, one line =", lambda: bench.execute("attach d0", stdin="line"))
