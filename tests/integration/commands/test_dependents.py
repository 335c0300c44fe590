"""What `stop` and `restart` do with the dependents of a daemon, and say about them."""

from __future__ import annotations

from threading import Timer

import pytest

from lowsuper.commands.dependents import RETURN_TIMEOUT
from tests.support.masters import Master, kill_all, quote
from tests.support.shell import Shell

STACK = """
[daemon:db]
command = sleep 1000
[daemon:web]
command = sleep 1000
requires = db
replicas = 2
[daemon:proxy]
command = test -e broken && exit 3; echo >&4; exec sleep 1000
ready = fd:4
requires = web
restart = never
[daemon:other]
command = sleep 1000
wants = db
"""


def test_stop_and_restart_name_the_dependents_on_standard_error(masters):
    masters.start(STACK)
    shell = Shell(masters.runtime)
    assert shell.pipe("restart", "web-1").stderr.count("proxy") == 0  # a replica remains
    for words in (("stop", "--no-block"), ("stop",), ("restart",)):
        shell.pipe("start", "--all")
        if words == ("restart",):  # a dependent that fails does not change the exit status
            (masters.directory / "broken").touch()
        done = shell.pipe(*words, "db")
        assert (done.returncode, done.stdout.count("\n")) == (0, 1)
        assert ": web-1, web-2, proxy\n" in done.stderr
    assert "web-2: " in done.stderr


@pytest.mark.slow
def test_restart_waits_for_the_dependents_only_on_a_terminal(masters):
    web = "command = sleep 1000\nrequires = db\nready = exec:rm {T}/gate"
    master = masters.begin(f"[daemon:db]\ncommand = sleep 1000\n[daemon:web]\n{web}\n")
    master.wait_started("web")
    shell = Shell(masters.runtime)
    with shell.terminal("restart", "db") as terminal:
        terminal.wait_text("dependents")
        (masters.directory / "gate").touch()
        terminal.wait_text("web: .*up")
        assert terminal.wait()[0] == 0
    # If the command waited, it would see the new run become ready.
    opener = Timer(RETURN_TIMEOUT / 2, (masters.directory / "gate").touch)
    opener.start()
    try:
        assert shell.pipe("restart", "db").returncode == 0
        assert shell.pipe("is-ready", "web").returncode != 0
    finally:
        opener.cancel()


@pytest.mark.slow
def test_terminal_shows_the_dependents_that_are_stopping_or_starting(masters):
    command = "trap '' TERM; echo deaf; exec sleep 1000"
    web = f"command = {command}\nrequires = db\nready = exec:false\nstop_timeout = 1h"
    master = masters.begin(f"[daemon:db]\ncommand = sleep 1000\n[daemon:web]\n{web}\n")
    pid = master.wait_started("web")
    master.wait_output("deaf")
    shell = Shell(masters.runtime)
    with shell.terminal("stop", "db") as terminal:
        terminal.wait_text(r"for web \(stopping")
        kill_all([pid])
        assert terminal.wait()[0] == 0
    with shell.terminal("start", "db") as terminal:
        terminal.wait_text("web: ")
        assert terminal.wait()[0] == 0
    assert "web" not in shell.pipe("start", "db").stderr


@pytest.mark.slow_matrix
@pytest.mark.parametrize("kind", ["type = oneshot", "every = 1h"])
@pytest.mark.parametrize("script", ["{0} restart db", "{0} stop db && {0} start db"])
def test_job_survives_its_own_request_to_stop_a_dependency(masters, kind, script):
    command = script.format(quote(*Master.program))
    master = masters.begin(f"{STACK}[daemon:job]\n{kind}\nrequires = proxy\ncommand = {command}\n")
    master.wait_event("DaemonStopping", name="db")
    assert not master.find_events("DaemonStopping", name="job")
    master.wait_event("DaemonCompleted", name="job")
    assert len(master.find_events("DaemonStarted", name="job")) == 1
    assert len(master.find_events("DaemonStarted", name="db")) == 2
    assert masters.run("wait", "proxy").returncode == 0
