"""Legions on the loopback interface."""

from __future__ import annotations

import time

from tests.bench.breadth.bench import Bench, group
from tests.bench.breadth.files import (
    FAST,
    configure,
    daemons,
    repeat,
)
from tests.bench.breadth.processes import until
from tests.bench.breadth.protocol import (
    request,
    wait_all,
)
from tests.support.ports import free_port

SECRET = "secret" * 6


def join(names: list[str]) -> str:
    """Return the options of legions in which this node is alone, and soon the lord."""
    text = "legion-freq = 1\nlegion-tolerance = 6\n"
    for name in names:
        text += f"legion = {name} 127.0.0.1:{free_port()} 1 aes-256-gcm:{SECRET}\n"
        text += f"legion-quorum = {name} 1\n"
    return text


def wait_until_elected(count: int) -> None:
    until(lambda: request("legion").count(b'"state":"lord"') == count, 0.5)
    wait_all()


@group(3, 30, 300)
def legion_daemons(bench: Bench, count: int) -> None:
    head = f"{join(['jobs'])}{FAST}legion = jobs\n"
    with bench.running(head + daemons(count), wait=lambda: wait_until_elected(1)):
        bench.read("status", "is-healthy", "diff", "apply")
        bench.read("legion =", "status d0 =", "exec d0 -- true =", "restart d0 =")
        bench.time("3 s as the lord", lambda: time.sleep(3))
        bench.command("restart --all")
        configure(head + daemons(count, "env = A=1\n"))
        bench.command("apply", "apply, all changed")
        bench.reexec()
        bench.command("shutdown")


@group(1, 5, 50)
def legions(bench: Bench, count: int) -> None:
    text = join(repeat(count, "l{i} ").split()) + FAST + daemons(count, "legion = l{i}\n")
    with bench.running(text, wait=lambda: wait_until_elected(count)):
        bench.read("status", "legion", "is-healthy", "diff", "apply")
        bench.time("3 s as the lord", lambda: time.sleep(3))
        bench.reexec()
        bench.command("shutdown")
