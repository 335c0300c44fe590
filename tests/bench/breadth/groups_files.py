"""Configuration files, variables, watched files and `convert`."""

from __future__ import annotations

import json
import time

from tests.bench.breadth.bench import Bench, group
from tests.bench.breadth.files import (
    FAST,
    HEAD,
    SLEEP,
    configure,
    daemons,
    make_tree,
    repeat,
    write,
)
from tests.bench.breadth.protocol import (
    read_field,
    request,
)


def change(path: str) -> None:
    """Change a watched file, and wait for the restart of all daemons."""
    runs = read_field("run")
    write(path, str(time.time()))
    request("wait", names=["*"], past=runs)


@group(200, 2000, 20000)
def watched_files(bench: Bench, count: int) -> None:
    make_tree("src", count)
    with bench.running(FAST + daemons(1, "watch = src/**/*.py\n")):
        bench.time("change a file =", lambda: change("src/p0/q0/f0.py"))
        bench.read("diff", "apply")
        bench.reexec()


@group(2, 20, 200)
def watchers(bench: Bench, count: int) -> None:
    make_tree("src", 1000)
    with bench.running(FAST + daemons(count, "watch = src/**/*.py\n")):
        bench.time("change a file", lambda: change("src/p0/q0/f0.py"))
        bench.command("apply")


@group(10, 100, 1000)
def variables(bench: Bench, count: int) -> None:
    write(".env", repeat(count, "SETTING_{i}=the-value-of-setting-{i}\n"))
    configure(repeat(count, "set-placeholder = p{i}={i}\nenv = V{i}=%(p{i})\n") + daemons(1))
    bench.command("check b.ini", "check, placeholders", runs=2)
    with bench.running("dotenv = .env\n" + FAST + daemons(100), label="run, 100 daemons"):
        bench.read("diff", "apply")
        bench.reexec()
        write(".env", repeat(count, "SETTING_{i}=another-value-{i}\n"))
        bench.command("diff", "diff, all changed")
        bench.command("apply", "apply, all changed")
    with bench.running(FAST + daemons(100, "envfile = .env\n"), label="run, envfile"):
        bench.command("diff", "diff, envfile")
        bench.reexec("reexec, envfile")


@group(5, 50, 500)
def formats(bench: Bench, count: int) -> None:
    for number in range(count):
        write(f"conf.d/{number}.ini", f"[daemon:d{number}]\ncommand = {SLEEP}\n")
    sections = {f"daemon:d{number}": {"command": SLEEP} for number in range(count)}
    files = {
        "a.ini": HEAD + daemons(count),
        "a.json": json.dumps({"lowsuper": {"edition": 2}, **sections}),
        "a.yaml": "lowsuper:\n  edition: 2\n" + repeat(count, "daemon:d{i}:\n  command: sleep 1\n"),
        "a.xml": "<uwsgi>" + repeat(count, "<attach-daemon>sleep {i}</attach-daemon>") + "</uwsgi>",
        "uwsgi.ini": "[uwsgi]\n" + repeat(count, "attach-daemon = sleep {i}\n"),
        "loop.ini": f"{HEAD}for-times = {count}\nattach-daemon = sleep %(_)\nendfor =\n",
        "includes.ini": f"{HEAD}for-glob = conf.d/*.ini\ninclude = %(_)\nendfor =\n",
        "users.ini": HEAD + daemons(count, "uid = nobody\nlog = log/%(daemon).log\n"),
        "ports.ini": HEAD + daemons(count, "ready = tcp:%(20000 + {i})\n"),
    }
    for name, text in files.items():
        write(name, text)
        bench.read(f"check {name}")
    write("typos.ini", HEAD + daemons(count, "requires = dd{i}\n"))
    bench.read("check typos.ini", codes=(78,))
    bench.read("doctor a.ini", codes=(0, 1))


@group(5, 50, 500)
def convert(bench: Bench, count: int) -> None:
    service = "  s{i}:\n    image: redis:7\n    ports: ['2{i:04}:1{i:04}']\n"
    service += "    environment: {{A: b}}\n"
    write(
        "supervisord.conf", "[supervisord]\n" + repeat(count, "[program:d{i}]\ncommand = sleep 1\n")
    )
    write("Procfile", repeat(count, "d{i}: sleep 1\n"))
    write("compose.yaml", "services:\n" + repeat(count, service))
    write(
        "a.service", "[Service]\nExecStart=/bin/sleep 1\n" + repeat(count, "Environment=V{i}={i}\n")
    )
    write("uwsgi.ini", "[uwsgi]\n" + repeat(count, "attach-daemon = sleep {i}\n"))
    services = "".join(f"    {line}\n" for line in repeat(count, service).splitlines())
    workflow = "on: push\njobs:\n  test:\n    runs-on: ubuntu-latest\n    services:\n"
    write("workflow.yml", workflow + services.replace("environment", "env"))
    for words in (
        "--edition 2 supervisord.conf",
        "--edition 2 Procfile",
        "--edition 2 a.service",
        "--edition 2 --images compose.yaml",
        "--from uwsgi uwsgi.ini",
        "--tests compose.yaml",
        "--tests workflow.yml",
    ):
        bench.command(f"convert {words}", words)
