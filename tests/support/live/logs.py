"""Daemons that write logs, and the processes that carry their output."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from zlib import crc32

from tests.support.control import Client, socket_of
from tests.support.live.descriptors import read_fds
from tests.support.masters import (
    Master,
    children_of,
    is_alive,
    name_of,
)
from tests.support.polling import wait_until


def find_logger(directory: Path) -> int:
    """Return the pid of the logger that has a FIFO of this test open, or 0. Needs root."""
    for entry in os.listdir("/proc"):
        if not entry.isdigit() or name_of(int(entry)) != "lowsuper-logger":
            continue
        try:
            links = read_fds(int(entry)).values()
        except OSError:
            continue
        if any(link.startswith(f"{directory}/") for link in links):
            return int(entry)
    return 0


def wait_logger(directory: Path) -> int:
    """Like `find_logger`, but wait for one. A signal for pid 0 would hit the test run itself."""
    return wait_until(lambda: find_logger(directory), "no logger")


def read_all(path: Path) -> list[bytes]:
    """Return the lines of a log and its numbered backups, the oldest first."""
    backups = sorted(
        (int(name.suffix[1:]), name) for name in path.parent.glob(f"{path.name}.[0-9]*")
    )
    files = [name for _, name in reversed(backups)] + [path]
    texts = [file.read_bytes() for file in files]
    assert all(text.endswith(b"\n") for text in texts[:-1]), "a file ends within a line"
    return b"".join(texts).splitlines()


def find_tee(master: Master) -> int:
    """Return the pid of the master's tee process, or 0 if there is none."""
    tees = (pid for pid in children_of(master.pid) if name_of(pid) == "lowsuper-tee")
    return next(filter(is_alive, tees), 0)


STAMP = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z "
TICKS = "while :; do echo tick; sleep 0.02; done"


def daemon(command, keys="", name="web"):
    return f"[daemon:{name}]\ncommand = {command}\n{keys}\n"


def without_logger(masters):
    """Occupy the name of the logger's directory in {T}/state, so that relays write the logs."""
    path, state = masters.write(""), masters.directory / "state"
    state.mkdir(0o700)
    (state / f"log-{path.stem}-{crc32(bytes(path)):08x}").touch()


def logs(masters, *arguments, stderr=subprocess.PIPE):
    command = [*Master.program, "logs", *arguments]
    environment = {**os.environ, "LOWSUPER_SOCKET": socket_of(masters)}
    streams = {"stdout": subprocess.PIPE, "stderr": stderr}
    return subprocess.run(command, env=environment, text=True, check=False, **streams)


HEAD = "[lowsuper]\nedition = 2\nstate-dir = {T}/state\n"
SMART = "pidfile = {T}/pid\ndaemonize = true\n"


def request(masters, *arguments):
    with Client(socket_of(masters)) as client:
        return client.done(*arguments)


def notices(masters):
    return request(masters, "status")["instance"].get("notices", [])
