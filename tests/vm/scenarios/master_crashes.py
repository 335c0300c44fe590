"""Make the master die in several ways, then create as many orphans as /count specifies."""

import contextlib
import os
import signal
import subprocess
import time
from pathlib import Path

import inside
from inside import is_alive, wait_until

import lowsuper

inside.open_port()
M = 1 << 20


def read_pids():
    """Return the pids of the daemons, and the master's own as "" if one answers."""
    with contextlib.suppress(lowsuper.ClientError, OSError), lowsuper.connect() as master:
        found = {daemon.name: daemon.pid for daemon in master.status().values()}
        return found | {"": master.hello()["pid"]}
    return {}


def request_reload():
    """Ask for something that the master may not survive."""
    with contextlib.suppress(lowsuper.ClientError, OSError), lowsuper.connect() as master:
        master.request("reload")


def kill(pid):
    os.kill(pid, signal.SIGKILL)


def fault(pid):
    """Let an exception come out of nowhere: see FAULTY in test_init_faults.py."""
    os.kill(pid, signal.SIGVTALRM)


def confine(pid):
    """Let its cgroup have no more memory: the kernel kills it."""
    cgroup = Path("/sys/fs/cgroup/small")
    cgroup.mkdir()
    (cgroup / "memory.max").write_text(str(M))
    (cgroup / "cgroup.procs").write_text(str(pid))
    request_reload()


def die(way):
    """Let the master die, and return what became of the daemons."""
    before = read_pids()
    way(before[""])
    wait_until(lambda: not is_alive(before[""]), "the end of the master")
    wait_until(
        lambda: read_pids().get("dumb") not in (None, before["dumb"]), "another master's daemon"
    )
    after = read_pids()
    return {
        "dumb is another": not is_alive(before["dumb"]) and is_alive(after["dumb"]),
        "smart is the same": before["smart"] == after["smart"] and is_alive(after["smart"]),
    }


def count_zombies():
    found = 0
    for entry in os.scandir("/proc"):
        if entry.name.isdecimal():
            with contextlib.suppress(OSError), open(f"/proc/{entry.name}/stat") as file:
                found += file.read().rpartition(") ")[2][0] == "Z"
    return found


wait_until(lambda: read_pids().get("smart") and read_pids().get("dumb"), "the start")
for way in (kill, fault, confine):
    inside.report(**{way.__name__: die(way)})

began = time.monotonic()
subprocess.run(("/orphans", Path("/count").read_text()), check=True)
wait_until(lambda: not count_zombies(), "the last orphan")
inside.report(orphans=time.monotonic() - began, answers=bool(read_pids()))
