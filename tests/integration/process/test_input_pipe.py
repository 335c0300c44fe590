"""Daemons with `stdin = pipe`."""

from __future__ import annotations

import os
from time import monotonic

import pytest

from lowsuper.client import Client
from tests.support import control
from tests.support.live.descriptors import read_fds
from tests.support.masters import DEADLINE, is_alive, needs_root
from tests.support.polling import wait_until

CAT = "[daemon:cat]\ncommand = cat\nstdin = pipe\nrestart = never\n"


def connect(masters) -> Client:
    return Client(control.socket_of(masters), end=monotonic() + 4 * DEADLINE)


def input_of(pid: int) -> str:
    return os.readlink(f"/proc/{pid}/fd/0")


def files_of(pid: int) -> set[str]:
    return set(read_fds(pid).values())


def send(pid: int, line: str) -> None:
    with open(f"/proc/{pid}/fd/0", "w") as pipe:
        print(line, file=pipe)


@pytest.mark.slow
def test_input_stays_open_across_reexec_and_closes_with_the_daemon(masters):
    master = masters.start(CAT)
    pid = master.pid_of("cat")
    pipe = input_of(pid)
    with connect(masters) as client:
        client.reexec()
        assert pipe in files_of(master.pid)
        send(pid, "still reading")
        master.wait_output("still reading")
        wait_until(lambda: "still reading" in client.logs("cat"), "the line is not in the log")
        client.stop("cat")
    wait_until(lambda: pipe not in files_of(master.pid), "the pipe is still open")


@pytest.mark.parametrize("keys", ["", "overlap = true\nmin_uptime = 1h"])
def test_each_run_has_a_separate_pipe(masters, keys):
    master = masters.start(CAT + keys)
    old = master.pid_of("cat")
    pipes = {input_of(old)}
    with control.Client(control.socket_of(masters)) as client:
        client.ask("restart", "cat")
    pipes.add(input_of(master.wait_started("cat")))
    assert len(pipes) == 2
    assert is_alive(old) == bool(keys)
    wait_until(lambda: (pipes <= files_of(master.pid)) == bool(keys), "unexpected pipes")


@needs_root
def test_unprivileged_daemon_can_open_dev_stdin(masters):
    master = masters.start(CAT.replace("= cat", "= cat /dev/stdin") + "uid = 65534\n")
    send(master.pid_of("cat"), "opened")
    master.wait_output("opened")


def test_smart_daemon_reads_no_end_of_file_when_the_master_exits(masters):
    masters.allow_survivors()
    master = masters.start(CAT + "pidfile = {T}/cat.pid\ndaemonize = true\nlog = {T}/cat.log\n")
    pid = int((masters.directory / "cat.pid").read_text())
    master.stop()
    with open(f"/proc/{pid}/fdinfo/0") as info:
        flags = next(line for line in info if line.startswith("flags:"))
    assert int(flags.split()[1], 8) & os.O_ACCMODE == os.O_RDWR
