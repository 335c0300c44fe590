"""The report of a failure has the last output, even if the tee has yet to read it."""

from __future__ import annotations

import signal

import pytest

from lowsuper.control.failure_marks import LATE_LINES
from tests.support.control import Client, socket_of
from tests.support.masters import children_of, name_of, send, status_of
from tests.support.polling import wait_until

# A stopped tee goes on only when the master polls a ring buffer, so no timing decides the result.
SITECUSTOMIZE = """
import os, pathlib, signal, time
from lowsuper.log import drain
from lowsuper.process import auxiliary

def continue_tee(seconds):
    os.kill(int(pathlib.Path(__file__).with_name("tee.pid").read_text()), signal.SIGCONT)
    time.sleep(seconds)

auxiliary._auxiliary_name = lambda pid: ""
drain.sleep = continue_tee
drain.EXIT_TIMEOUT_MS = 60_000
"""
# It fails when the test lets it. A second run goes on for good.
# The report of a failed attempt allows for `LATE_LINES`, so the error comes after them.
SCRIPT = f"""
if test -e failed; then
    echo retrying
    exec sleep 1000
fi
echo starting
until test -e go; do sleep 0.02; done
touch failed
seq {LATE_LINES}
echo no such module
exit 1
"""
APP = "[lowsuper]\nedition = 2\n[daemon:app]\ncommand = /bin/sh {T}/app.sh\n"
ERROR = "no such module"


@pytest.fixture
def env(masters):
    """Return the environment of a master that leaves its tee stopped."""
    (masters.directory / "app.sh").write_text(SCRIPT)
    (masters.directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
    return {"PYTHONPATH": str(masters.directory)}


def list_tees(pid):
    """Return the tees among a process and its descendants; under `run`, the master is a child."""
    if name_of(pid) == "lowsuper-tee":
        return [pid]
    return [tee for child in children_of(pid) for tee in list_tees(child)]


def fail_behind_stopped_tee(masters, master):
    master.wait_output("starting")
    (tee,) = wait_until(lambda: list_tees(master.pid), "no tee")
    (masters.directory / "tee.pid").write_text(str(tee))
    send(tee, signal.SIGSTOP)
    wait_until(lambda: status_of(tee)["State"].startswith("T"), "the tee did not stop")
    (masters.directory / "go").touch()
    return tee


def test_why_waits_for_the_tee(masters, env):
    master = masters.start(f"{APP}restart = never\n", env=env)
    fail_behind_stopped_tee(masters, master)
    with Client(socket_of(masters)) as client:
        wait_until(lambda: client.daemon("app")["state"] == "failed")
        assert ERROR in client.done("why", name="app")["lines"]
    assert master.stop() == 0


def test_failed_attempt_is_recorded_with_its_last_line(masters, env):
    master = masters.begin(f"{APP}type = oneshot\n", env=env)
    tee = fail_behind_stopped_tee(masters, master)
    with Client(socket_of(masters)) as client:
        wait_until(lambda: client.daemon("app")["run"] == 2)
        send(tee, signal.SIGCONT)
        master.wait_output("retrying")
        assert ERROR in client.done("why", name="app")["failed_attempt"]["lines"]
    master.stop()


def test_report_of_run_waits_for_the_tee(masters, env):
    path = masters.write(f"{APP}type = oneshot\nrestart = never\n")
    master = masters.launch("run", str(path), "--", "true", env=env)
    fail_behind_stopped_tee(masters, master)
    assert master.wait() == 125
    assert f"\n    {ERROR}\n" in master.text  # only the report indents it
