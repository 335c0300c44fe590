"""The terminal of a master hangs up."""

from __future__ import annotations

import signal

import pytest

from tests.support.control import Client, socket_of, wait_listening
from tests.support.masters import RUNTIME, Master, quote, send, wait_gone, wait_text
from tests.support.polling import wait_until
from tests.support.terminals import Terminal

# The stop takes a moment, so a hangup that counted twice would kill the daemon.
CONFIG = """
[uwsgi]
pidfile = pid
[daemon:web]
command = sleep 1000 & trap 'sleep 0.2; echo stopped >>runs; exit' TERM; echo started >>runs; wait
[daemon:late]
command = echo output
type = oneshot
start = manual
"""


def hang_up(masters, line, *, resumes=False):
    """Start a master in bash, which passes a hangup on to all jobs; then close the terminal."""
    directory = masters.directory
    master = quote(*Master.program, masters.write(CONFIG))
    terminal = Terminal()
    try:
        terminal.type(f"cd {directory}; export {RUNTIME}={directory}/.run HISTFILE=\n")
        terminal.type(f"exec bash --norc -i\n{line.format(master)}\n")
        wait_text(directory / "runs", "started")
        pid = int(wait_text(directory / "pid", r"\d+")[0])
        if resumes:
            terminal.type("\x1a")
            terminal.expect("Stopped")
            terminal.type("bg; echo re''sumed\n")
            terminal.expect("resumed")
            with Client(wait_listening(socket_of(masters))) as client:
                client.daemon("web")  # the master has handled SIGCONT
    finally:
        terminal.close()
    return pid


@pytest.mark.parametrize("line", ["{}", "exec {}"])
def test_master_in_the_foreground_stops_gracefully(masters, line):
    wait_gone(hang_up(masters, line))
    assert (masters.directory / "runs").read_text() == "started\nstopped\n"


@pytest.mark.parametrize(("line", "resumes"), [("{} &", False), ("nohup {}", False), ("{}", True)])
def test_other_masters_carry_on_and_still_reload(masters, line, resumes):
    pid, runs = hang_up(masters, line, resumes=resumes), masters.directory / "runs"
    try:
        with Client(wait_listening(socket_of(masters))) as client:
            client.done("start", "late")
            wait_until(lambda: client.daemon("late")["state"] == "done")
            assert (client.daemon("web")["run"], runs.read_text()) == (1, "started\n")
        send(pid, signal.SIGHUP)
        wait_text(runs, "stopped\nstarted")
    finally:
        send(pid, signal.SIGTERM)
        wait_gone(pid)
