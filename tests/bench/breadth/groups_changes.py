"""Starts, stops and deployments."""

from __future__ import annotations

import json

from tests.bench.breadth.bench import Bench, group, no_wait
from tests.bench.breadth.files import (
    FAST,
    HELLO,
    SLEEP,
    configure,
    daemons,
    repeat,
    write,
)
from tests.bench.breadth.protocol import (
    read_field,
    request,
    wait_all,
)


@group(10, 100, 1000)
def control(bench: Bench, count: int) -> None:
    def reload() -> float:
        cost = bench.execute("reload")
        wait_all()
        return cost

    with bench.running(FAST + daemons(count)):
        bench.read("restart d1 =", "try-restart d1 =")
        bench.command("stop d1 =")
        bench.command("start d1 =")
        for words in "restart --all", "stop --all", "start --all", "disable --all", "enable --all":
            bench.command(words)
        configure(FAST + daemons(count) + "env = A=1\n")
        bench.command("apply", "apply, one changed")
        configure(FAST + daemons(count, "stop_timeout = 9\n") + "env = A=1\n")
        bench.command("apply", "apply, all in place")
        configure(FAST + daemons(count, "env = A=2\n"))
        bench.command("diff", "diff, all changed")
        bench.command("apply", "apply, all changed")
        bench.reexec()
        bench.time("reload", reload)
        bench.command("shutdown")


@group(40, 400, 4000)
def bystanders(bench: Bench, count: int) -> None:
    idle = repeat(count, "[daemon:m{i}]\nstart = manual\ncommand = true\n")

    def restart_each(verb: str, **fields: object) -> None:
        for name in repeat(20, "d{i} ").split():
            past = read_field("run", name)
            request(verb, names=[name], **fields)
            request("wait", names=[name], past=past)

    with bench.running(FAST + daemons(20) + idle, label=""):
        bench.time("20 restarts =", lambda: restart_each("restart"))
        configure(FAST + daemons(20, "min_uptime = 60\nenv = A=1\n") + idle)
        request("wait", names=["d*"], past=json.loads(request("apply"))["runs"])
        bench.time("20 reverts in a failed apply =", lambda: restart_each("signal", signal="KILL"))


@group(4, 40, 400)
def deploy(bench: Bench, count: int) -> None:
    with bench.running(FAST + daemons(count), label=""):
        configure(daemons(count, command="false"))
        bench.command("apply", "apply, all fail", codes=(1,))
        bench.read("status", "why")
        bench.read("is-healthy", codes=(3,))
    with bench.running(FAST + daemons(count), label=""):
        bench.command("restart --rolling --all")
        configure(FAST + repeat(count, f"[daemon:e{{i}}]\ncommand = {SLEEP}\n"))
        bench.command("diff", "diff, all renamed")
        bench.command("apply", "apply, all renamed")
    with bench.running(FAST + daemons(count, "overlap = true\n"), label=""):
        bench.command("restart --all", "restart --all, overlap")


@group(4, 40, 400)
def replicas(bench: Bench, count: int) -> None:
    text = f"{FAST}[daemon:web]\ncommand = {HELLO}\nlog = web.log\n"
    with bench.running(f"{text}replicas = {count}\n"):
        bench.read("status web")
        bench.command("logs web", "logs web, one file =")
        bench.command("restart --rolling web")
        configure(f"{text}replicas = {count + 1}\n")
        bench.command("apply", "apply, one more")
        configure(f"{text}replicas = {count + 1}\nenv = A=1\n")
        bench.command("apply", "apply, one by one")


@group(2, 20, 200)
def chain(bench: Bench, count: int) -> None:
    def restart_first() -> None:
        request("restart", names=[f"d{count}"])
        wait_all()

    text = FAST + daemons(count, "requires = d{j}\n") + f"[daemon:d{count}]\ncommand = {SLEEP}\n"
    configure(text)
    bench.read("check b.ini")
    with bench.running(text):
        bench.read("plot")
        bench.time("restart the first", restart_first)
        bench.command(f"stop d{count}", "stop the first")
        bench.read("status", "why d1")
        bench.command("start --all")
        configure("env = A=1\n" + text)
        bench.command("diff", "diff, all changed")
        bench.command("apply", "apply, all changed")


@group(7, 70, 700)
def waiting(bench: Bench, count: int) -> None:
    def release() -> None:
        write("ready", "")
        wait_all()

    text = f"{FAST}[daemon:db]\ncommand = {SLEEP}\nready = exec:test -e ready\n"
    with bench.running(text + daemons(count, "requires = db\n"), wait=no_wait):
        bench.read("status", "why d*", "why d1 =", "is-healthy")
        bench.time("all start", release)
        configure("env = A=1\n" + text + daemons(count, "requires = db\n"))
        bench.command("apply", "apply, all changed")
