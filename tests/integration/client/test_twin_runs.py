"""Two runs start together, and one of their daemons gets the port that both probe."""

from __future__ import annotations

import os
import socket
import sys

import pytest

from tests.support.masters import wait_file

SERVER = """\
import fcntl, socket, sys, time
with open("lock", "w") as lock, socket.socket() as server:
    fcntl.flock(lock, fcntl.LOCK_EX)
    open("locked", "w").close()
    open("gate").read()
    server.bind(("127.0.0.1", int(sys.argv[1])))
    server.listen()
    time.sleep(1000)
"""


def race(masters, loser, *, winner_probes=True):
    """Let another run open the port after the loser's daemon has started. Return the loser."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    directory = masters.directory
    (directory / "server.py").write_text(SERVER)
    os.mkfifo(directory / "gate")
    head, ready = "[lowsuper]\nedition = 2\n[daemon:db]\n", f"ready = tcp:{port}\n"
    winner = f"{head}command = {sys.executable} -S server.py {port}\n{ready * winner_probes}"
    (directory / "winner.ini").write_text(winner)
    (directory / "loser.ini").write_text(f"{head}command = {loser}\n{ready}")
    masters.launch("run", str(directory / "winner.ini"), "--", "sleep", "1000")
    wait_file(directory / "locked")
    run = masters.launch("run", str(directory / "loser.ini"), "--", "true")
    run.wait_started("db")
    (directory / "gate").write_text("")
    return run


@pytest.mark.slow
def test_loser_does_not_run_its_command(masters):
    run = race(masters, "sleep 1000")
    assert run.wait() == 125
    assert "of another run" in run.text


def test_daemon_that_waits_for_a_lock_shares_the_server(masters):
    assert race(masters, "flock lock sleep 1000").wait() == 0


def test_run_that_does_not_probe_the_port_may_open_it_as_an_engine(masters):
    assert race(masters, "sleep 1000", winner_probes=False).wait() == 0
