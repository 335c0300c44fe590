"""Deploy changes to a real master, and find the processes that serve."""

from __future__ import annotations

import subprocess
from time import monotonic

import pytest

from lowsuper.client import Client, ClientError
from tests.support import control
from tests.support.control import socket_of
from tests.support.masters import DEADLINE, PROGRAM
from tests.support.polling import wait_until

SLEEP = "command = sleep 1000\n"


def connect(masters) -> Client:
    return Client(control.socket_of(masters), end=monotonic() + 4 * DEADLINE)


def pids(client: Client, *names: str) -> dict[str, int | None]:
    return {name: each.pid for name, each in client.status(names).items()}


def apply(client, masters, text):
    masters.write(text)
    client.apply(wait=True, timeout=DEADLINE)


def apply_badly(client, masters, text):
    with pytest.raises(ClientError) as error:
        apply(client, masters, text)
    assert error.value.code == "failed"


def wait_replaced(client, name, pid):
    wait_until(lambda: pids(client, name)[name] not in (None, pid), f"{name} is not restarted")
    client.wait(name, "ready", timeout=DEADLINE)
    return pids(client, name)[name]


def serving(client):
    return {name: x.pid for name, x in client.status().items() if x.is_active and x.ready}


QUICK = "min_uptime = 0.1s\n"


def command(masters, *arguments):
    return [*PROGRAM, *arguments, "-n", str(socket_of(masters))]


def run(masters, *arguments):
    done = subprocess.run(
        command(masters, *arguments),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=DEADLINE,
        check=False,
    )
    return done.returncode, done.stdout
