"""A minimal master that spawns one daemon and waits to be killed by the test.

The test supplies descriptor 3, held by every process that must die with the master, and descriptor
4, the daemon's input. Once started, the master prints the PIDs of the daemon, its direct child and
the guard.
"""

from __future__ import annotations

import json
import os
import signal
import sys

from lowsuper.process import spawn
from lowsuper.process.guard import start_guard
from lowsuper.process.plan import EXEC, FdSource
from tests.support.spawn.spawning import SpawnedChild, make_plan

BREEDER = """
trap '' TERM
setsid sh -c 'printf x >&3; exec sleep 1000' &
(setsid sh -c 'printf x >&3; exec sleep 1000' &)
printf x >&3
exec sleep 1000
"""
"""A daemon, child and double-forked grandchild in separate sessions, ignoring SIGTERM."""

ECHO = "while read line; do echo $line >&3; done"
"""A daemon that echoes its input and exits at EOF."""


def main() -> None:
    """Start a daemon, and optionally a guard, from the JSON options in argv[1]."""
    options = json.loads(sys.argv[1])
    spawner = spawn.Spawner(helper=options["helper"])
    guard = leaf_fd = None
    if options.get("cgroup"):
        parent, name = os.path.split(options["cgroup"])
        parent_fd = os.open(parent, os.O_PATH | os.O_CLOEXEC)
        instance_fd = os.open(name, os.O_RDONLY | os.O_CLOEXEC, dir_fd=parent_fd)
        # Enter the master cgroup as a real master does. The guard starts there and must remove it.
        own = os.open("master/cgroup.procs", os.O_WRONLY | os.O_CLOEXEC, dir_fd=instance_fd)
        os.write(own, b"0")
        guard = start_guard(spawner, instance_fd, parent_fd, name)
        assert guard.wait_ready()
        leaf_fd = os.open(options["leaf"], os.O_RDONLY | os.O_CLOEXEC, dir_fd=instance_fd)
    role = options.get("role", EXEC)
    plan = make_plan(
        "/bin/sh",
        "-c",
        ECHO if options.get("echo") else BREEDER,
        role=role,
        new_pid_ns=role == "nsinit",
        dies_with_master=options.get("dies", True),
        fds=(FdSource(0, 4), FdSource(1, 2), FdSource(2, 2), FdSource(3, 3)),
    )
    # No `with`: the test checks what remains after this process dies.
    run = SpawnedChild(spawner, plan, leaf_fd=-1 if leaf_fd is None else leaf_fd)
    assert run.outcome() == spawn.ExecOk()
    daemon = run.child.pid
    if run.child.channel_fd >= 0:
        daemon = run.receive().pid
    if options.get("survive"):
        assert spawn.send_survive(run.child.channel_fd)
    if options.get("survive_unread"):
        # Stop the helper so that it reads the messages only after this process has died.
        os.kill(run.child.pid, signal.SIGSTOP)
        os.waitpid(run.child.pid, os.WUNTRACED)
        for number in (0, signal.SIGCONT):
            assert spawn.send_signal(run.child.channel_fd, number)
        assert spawn.send_survive(run.child.channel_fd)
    pids = [daemon, run.child.pid, guard.pid if guard else 0]
    os.write(1, json.dumps(pids).encode() + b"\n")
    os.close(3)
    os.close(4)
    wait_for_end()


def wait_for_end() -> None:
    """Block until EOF on standard input."""
    os.set_blocking(0, True)
    while os.read(0, 1):
        pass


if __name__ == "__main__":
    main()
