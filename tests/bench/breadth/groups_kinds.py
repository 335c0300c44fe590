"""Jobs, sockets, probes and smart daemons."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess

from tests.bench.breadth.bench import Bench, group, no_wait
from tests.bench.breadth.files import (
    FAST,
    HELLO,
    SLEEP,
    daemons,
)
from tests.bench.breadth.processes import end
from tests.bench.breadth.protocol import (
    read_field,
)
from tests.support.pidfds import pidfd_open, pidfd_send_signal

WRITE_PIDFILE = "sh -c 'echo $$ >d{i}.pid; exec sleep 600'"


@group(10, 100, 1000)
def jobs(bench: Bench, count: int) -> None:
    with bench.running(daemons(count, "at = %({i} / 20) 4 1 1 *\n", "true"), wait=no_wait):
        bench.read("status", "is-healthy", "diff")
        bench.command("apply")
        bench.reexec()
    with bench.running(daemons(count, "type = oneshot\n", "true"), label="run, oneshots"):
        pass


@group(3, 30, 300)
def kinds(bench: Bench, count: int) -> None:
    here = os.getcwd()
    for kind, keys, command in (
        ("listen", f"listen = {here}/s{{i}}\n", SLEEP),
        ("probes", "ready = exec:true\nhealth = exec:true\nhealth_every = 1h\n", SLEEP),
        ("log probe", "ready = log:hello\n", HELLO),
        ("pidfile", "pidfile = d{i}.pid\n", WRITE_PIDFILE),
    ):
        with bench.running(FAST + daemons(count, keys, command), label=f"{kind}: run"):
            try:
                bench.command("status", f"{kind}: status")
                bench.command("apply", f"{kind}: apply")
                bench.reexec(f"{kind}: reexec")
            finally:
                bench.command("stop --all", f"{kind}: stop --all")


@group(3, 30, 300)
def adopt(bench: Bench, count: int) -> None:
    text = FAST + daemons(count, "pidfile = d{i}.pid\n", WRITE_PIDFILE)
    text += f"[daemon:stray]\ncommand = {SLEEP}\npidfile = stray.pid\ndaemonize = true\n"
    with bench.running(text, label=""):
        pidfds = [pidfd_open(pid) for pid in read_field("pid").values()]
    try:
        with bench.running(text, label="run, adopting all"):
            bench.execute("stop stray")
            stray = subprocess.Popen(SLEEP.split(), start_new_session=True)
            try:
                bench.command(f"adopt stray {stray.pid}", "adopt")
            finally:
                end(stray)
            bench.read("status", "tree", "diff", "status d1 =")
            bench.command("restart d1 =")
            bench.command("stop --all")
    finally:
        for pidfd in pidfds:  # smart daemons outlive their master
            with contextlib.suppress(ProcessLookupError):
                pidfd_send_signal(pidfd, signal.SIGKILL)
            os.close(pidfd)
