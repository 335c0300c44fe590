"""`lowsuper reexec` replaces the master's program without disturbing daemons or clients."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.effort import times
from tests.support.events import Event
from tests.support.hosts.jails import make_root
from tests.support.live.installed import BEGIN, RUN, install
from tests.support.masters import ROOT, needs_root

ROUNDS = times(40)
KEPT = ("state", "pid", "run", "restarts", "since")
CAP_KILL = 5
STEADY = "[daemon:steady]\ncommand = sleep 1000\n"


@pytest.fixture
def program(masters):
    """Write the installed program as a Python script, initially lowsuper itself."""
    install(masters.directory)
    return lambda text: install(masters.directory, text)


def start(masters, text, **keywords):
    """Start a master by way of that script."""
    file = masters.write(text)
    command = ("sh", "-c", 'shift 3; exec ./installed "$@"', "sh")
    return masters.launch(str(file), prefix=command, **keywords).wait_ready()


@pytest.mark.slow
def test_reexec_runs_the_installed_version(masters, program):
    master = start(masters, STEADY)
    with Client(socket_of(masters)) as client:
        before = client.daemon("steady")
        program(BEGIN + "lowsuper.__version__ = '99.1'\n" + RUN)
        instance = client.done("reexec")["instance"]
        assert (instance["version"], instance["pid"]) == ("99.1", master.pid)
        after = client.daemon("steady")
        assert [after[key] for key in KEPT] == [before[key] for key in KEPT]
    master.wait_line("now running lowsuper 99.1 .previously")
    assert master.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("sys.exit('it lacks a library')", "it lacks a library"),
        ("no such name", "SyntaxError"),
        ("print('lowsuper 0.1.0')", "lowsuper 0.1.0"),  # a version without re-exec
        (
            BEGIN + "from lowsuper.master.reexec import state_file as s\ns.VERSION = 0\n" + RUN,
            "version",
        ),
    ],
)
def test_incompatible_program_is_not_executed(masters, program, text, why):
    master = start(masters, STEADY)
    with Client(socket_of(masters)) as client:
        program(f"import sys\n{text}\n")
        assert why in client.refused("reexec")[1]
        assert client.daemon("steady")["run"] == 1
        program(BEGIN + RUN)
        client.done("reexec")
    assert master.stop() == 0


@pytest.mark.slow
@contextlib.contextmanager
def make_accessible(*paths):
    """Make directories under root-only parents accessible in the test's mount namespace."""
    found = {}
    for path in map(Path, paths):
        closed = [each for each in reversed(path.parents) if not each.stat().st_mode & 1]
        if closed:
            found.setdefault(closed[0], {})[path] = os.open(path, os.O_PATH)
    for closed, below in found.items():
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", closed], check=True)
        for path, fd in below.items():
            path.mkdir(parents=True, exist_ok=True)
            source = f"/proc/self/fd/{fd}"
            subprocess.run(
                ["mount", "--no-canonicalize", "--bind", source, path], check=True, pass_fds=[fd]
            )
            os.close(fd)
    try:
        yield
    finally:
        for closed in found:
            subprocess.run(["umount", "--recursive", "--lazy", closed], check=True)


@needs_root
@pytest.mark.usefixtures("own_mounts")
def test_unprivileged_master_can_reexec(masters):
    """Daemons started after the re-exec still run as the unprivileged user."""
    command = "sh -c 'echo I am $USER; exec sleep 1000'"
    text = f"uid = nobody\ngid = nogroup\n[daemon:web]\ncommand = {command}\n"
    with make_accessible(sys.prefix, sys.base_prefix, ROOT):
        master = masters.start(text)
        master.wait_output("^I am nobody$")
        with Client(socket_of(masters)) as client:
            client.done("reexec")
            client.done("restart", "web")
            client.wait("running", "web")
        master.wait_output("^I am nobody$")
        assert os.stat(f"/proc/{master.pid}/environ").st_uid == 0, "closed to its daemons"
        assert master.stop() == 0


@pytest.mark.slow
def test_events_during_exec_are_handled_afterwards(masters, program):
    """The events are exits of plain and smart daemons, and a touched file."""
    masters.allow_survivors()
    smart = "[daemon:smart]\ncommand = sleep 1000\npidfile = {T}/smart.pid\ndaemonize = true\n"
    touch = "[daemon:touched]\ncommand = sleep 1000\ntouch = {T}/touch\n"
    (masters.directory / "touch").touch()
    master = start(masters, STEADY + smart + touch)
    pids = {name: master.pid_of(name) for name in ("steady", "smart", "touched")}
    program(
        "import os\nif os.environ.get('LOWSUPER_REEXEC', '').startswith('resume'):\n"
        f"    os.kill({pids['steady']}, 9)\n    os.kill({pids['smart']}, 9)\n"
        f"    os.utime('{masters.directory}/touch', (1, 1))\n" + BEGIN + RUN
    )
    with Client(socket_of(masters)) as client:
        client.done("reexec")
    master.wait_all(
        *(
            Event("DaemonStarted", name=name, pid=re.compile(rf"(?!{pid}\b)\d+"))
            for name, pid in pids.items()
        )
    )
    assert master.stop() == 0


@pytest.mark.slow
@needs_root
def test_guard_cleans_up_when_master_is_killed_after_reexec(masters):
    master = masters.start(STEADY)
    with Client(socket_of(masters)) as client:
        client.done("reexec")
    master.kill()
    master.wait_family_gone()


@pytest.mark.slow
@needs_root
def test_repeated_reexec_during_crashes_and_requests(masters):
    """No start, exit or request is lost or handled twice."""
    text = f"""
[daemon:crash]
command = sh -c 'echo $$ >> {masters.directory}/crash; sleep 0.2; exit 3'
backoff = 100ms
[daemon:inner]
command = sh -c 'echo $$ >> {masters.directory}/inner; exec sleep 1000'
ns_pid = true
[daemon:asked]
command = sleep 1000
[daemon:smart]
command = sh -c 'echo $$ >> {masters.directory}/smart; exec sleep 1000'
pidfile = {masters.directory}/smart.pid
daemonize = true
[daemon:chatty]
command = sh -c 'i=0; while echo $i; do i=$((i+1)); sleep 0.002; done'
log = {masters.directory}/chatty
log_maxsize = 100M
"""
    masters.allow_survivors()
    master = masters.start(text)
    is_over, asked = threading.Event(), []

    def send_requests():
        with Client(socket_of(masters)) as client:
            while not is_over.wait(0.05):  # lets the other threads run
                asked.append(client.done("restart", "asked"))
                client.wait("running", "asked", past=asked[-1]["runs"])

    asking = threading.Thread(target=send_requests)
    asking.start()
    try:
        with Client(socket_of(masters)) as client:
            for _ in range(ROUNDS):
                client.done("reexec")
    finally:
        is_over.set()
        asking.join()
    with Client(socket_of(masters)) as client:
        client.done("stop", "*")
        client.wait("stopped", "*")
        crashes = client.daemon("crash")["restarts"]
    assert master.stop() == 0
    lines = {
        name: (masters.directory / name).read_text().split() for name in ("crash", "inner", "smart")
    }
    assert len(lines["inner"]) == len(lines["smart"]) == 1
    assert len(master.find_events("DaemonStarted", name="asked")) == len(asked) + 1
    started = re.findall(r"crash: started, pid (\d+)", master.text)
    ended = re.findall(r"crash: pid (\d+) (?:exited with 3|was killed)", master.text)
    # The stop may precede the last run's own line, or the report of its start, or both.
    assert lines["crash"] in (ended, ended[:-1])
    assert started in (ended, ended[:-1])
    assert len(ended) in (crashes, crashes + 1)  # it may have been about to start again
    written = (masters.directory / "chatty").read_text().split()
    assert written == [str(number) for number in range(len(written))]


@needs_root
@pytest.mark.usefixtures("own_mounts")
def test_jailed_master_rejects_reexec(masters):
    make_root(masters.directory / "root")
    master = masters.start("namespace = {T}/root\nattach-daemon = sleep 1000\n")
    with Client(socket_of(masters)) as client:
        assert "jail" in client.refused("reexec")[1]
    assert master.stop() == 0


def list_capabilities(pid):
    """Return the five sets of a process."""
    status = Path(f"/proc/{pid}/status").read_text()
    return re.findall(r"^Cap\w+:\s(\w+)", status, re.MULTILINE)


@needs_root
@pytest.mark.usefixtures("own_mounts")
@pytest.mark.parametrize("user", ["", "uid = nobody\ngid = nogroup\n"])
@pytest.mark.parametrize("kept", ["kill", "none"])
def test_master_keeps_its_capabilities_and_gets_no_other(masters, user, kept):
    with make_accessible(sys.prefix, sys.base_prefix, ROOT):
        master = masters.start(f"{user}cap = {kept}\n{STEADY}")
        before = list_capabilities(master.pid)
        assert before == [f"{(1 << CAP_KILL if kept == 'kill' else 0):016x}"] * 5
        with Client(socket_of(masters)) as client:
            client.done("reexec")
            assert list_capabilities(master.pid) == before
            client.done("restart", "steady")
            client.wait("running", "steady")
            assert list_capabilities(client.daemon("steady")["pid"]) == before
        assert master.stop() == 0


def test_shutdown_takes_precedence_over_reexec(masters, program):
    """The waiting client is notified, as is a second client that requests a re-exec."""
    master = start(masters, STEADY)
    program("import time\ntime.sleep(1000)\n")
    with Client(socket_of(masters)) as first, Client(socket_of(masters)) as second:
        first.send(b'{"do":"reexec"}\n')
        second.send(b'{"do":"reexec"}\n')
        with Client(socket_of(masters)) as third:
            third.done("status")
        master.signal(signal.SIGTERM)
        assert master.wait() == 0
        for each in (first, second):
            with contextlib.suppress(ConnectionResetError):  # the request may not have been read
                response = each.next()
                assert response is None or "stop" in response["message"]
    masters.wait_orphans()


@pytest.mark.slow
def test_clients_and_connections_survive_reexec(masters):
    text = """
[daemon:web]
command = sleep 1000
listen = {T}/web.sock
"""
    master = masters.start(text)
    with Client(socket_of(masters)) as client, Client(socket_of(masters)) as waiting:
        waiting.send(b'{"do":"wait","names":["web"],"for":"stopped"}\n')
        client.done("reexec")
        with socket.socket(socket.AF_UNIX) as connected:
            connected.connect(f"{masters.directory}/web.sock")
        client.done("stop", "web")
        assert waiting.next()["daemons"][0]["state"] == "stopped"
    assert master.stop() == 0
