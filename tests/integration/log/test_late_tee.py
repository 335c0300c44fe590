"""What the tee has of a daemon's output: when it is late, a pipe is locked or a ring is reused."""

from __future__ import annotations

import os
import signal
import sys
import tty
from errno import EINVAL

import pytest

from lowsuper.linux.files import closing_fd
from lowsuper.master.handlers.failure_marks import LATE_LINES
from tests.support.control import Client, socket_of
from tests.support.hosts.places import refusing
from tests.support.masters import children_of, name_of, send, status_of, wait_file
from tests.support.polling import wait_until
from tests.support.shell import Shell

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


READER = """
import os, sys
port = os.open(sys.argv[1], os.O_RDONLY | os.O_NOCTTY)
open("reading", "w").close()
while True:
    os.sendfile(1, port, None, 100)
"""


@pytest.mark.slow
@pytest.mark.parametrize("log", ["", "log = ring"])
def test_why_does_not_wait_for_the_lock(masters, tmp_path, log):
    """A daemon holds the lock of its output pipe, as BusyBox's cat does on a quiet serial port."""
    (tmp_path / "reader.py").write_text(READER)
    instrument, port = os.openpty()
    with closing_fd(instrument), closing_fd(port):
        tty.setraw(port)
        command = f"{sys.executable} reader.py {os.ttyname(port)}"
        master = masters.start(f"[lowsuper]\nedition = 2\n[daemon:d]\ncommand = {command}\n{log}")
        wait_file(tmp_path / "reading")
        with Client(socket_of(masters)) as client:
            for _ in range(3):  # first the pipe is empty, and then it can have unread output
                wait_until(lambda: status_of(master.pid_of("d"))["State"].startswith("S"))
                assert client.done("why", name="d")["state"] == "running"
                os.write(instrument, b"reading\n")
        assert master.stop() == 0


def daemons(*names: str) -> str:
    sections = (f"[daemon:{x}]\ncommand = sh -c 'echo from-{x}; exec sleep 1000'\n" for x in names)
    return "[lowsuper]\nedition = 2\n" + "".join(sections)


# With large pages, madvise(2) fails for most slots. test_platforms.py boots such a kernel.
@pytest.mark.slow
@pytest.mark.parametrize("call", ["madvise", "fallocate"])
def test_new_daemon_does_not_inherit_the_output_of_a_removed_one(masters, call):
    """The tee clears the ring of a removed daemon, whatever the kernel's page size."""
    shell = Shell(masters.runtime)
    master = masters.start(daemons("kept", "old"), prefix=refusing(EINVAL, call))
    master.wait_output("from-old")
    for names in (["kept"], ["kept", "new"]):
        masters.write(daemons(*names))
        assert shell.pipe("apply").returncode == 0
    master.wait_output("from-new")
    for name in ("kept", "new"):
        assert shell.pipe("logs", name).stdout == f"from-{name}\n"
