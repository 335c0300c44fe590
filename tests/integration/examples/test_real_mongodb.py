"""Test the two MongoDB servers from uWSGI's manual, with a stub if mongod is missing."""

import os
import shutil
import struct
from pathlib import Path

import pytest

from tests.support.events import Event
from tests.support.masters import DAEMONS, ROOT, needs_root
from tests.support.ports import free_port
from tests.support.programs.real_programs import (
    check_smart_lifecycle,
    connect,
    read_pid,
    replace_killed,
    start_adopting,
    start_smart,
    wait_and_reap,
)

OP_MSG = 2013
FOUND = shutil.which("mongod")


@pytest.fixture(params=["real mongod" if FOUND else "stand-in for mongod"])
def mongod(request):
    """Return the mongod executable identified by the test's name."""
    return FOUND or str(DAEMONS / "mongod")


def ping(port):
    """Run the command `ping`; see "OP_MSG" in MongoDB's wire protocol and bsonspec.org."""
    elements = b"\x10ping\x00" + struct.pack("<i", 1)
    elements += b"\x02$db\x00" + struct.pack("<i", 6) + b"admin\x00"
    document = struct.pack("<i", len(elements) + 5) + elements + b"\x00"
    body = struct.pack("<iB", 0, 0) + document
    with connect(("127.0.0.1", port)) as client:
        client.sendall(struct.pack("<4i", 16 + len(body), 7, 0, OP_MSG) + body)
        size, _, answered, _ = struct.unpack("<4i", client.recv(16))
        assert answered == 7
        assert b"\x01ok\x00" + struct.pack("<d", 1.0) in client.recv(size - 16)


def make_command(mongod, directory, name):
    """Return a server's argument list and its port."""
    port = free_port()
    (directory / name).mkdir()
    words = f"--pidfilepath {directory}/{name}.pid --dbpath {directory}/{name} --port {port}"
    return f"{mongod} {words}", port


def test_two_servers_in_the_foreground(masters, mongod):
    masters.allow_survivors()
    directory = masters.directory
    one, two = (make_command(mongod, directory, f"mongo{n}") for n in (1, 2))
    commands, ports = zip(one, two, strict=True)
    text = "".join(
        f"smart-attach-daemon = {directory}/mongo{n}.pid {command}\n"
        for n, command in enumerate(commands, 1)
    )
    names = ["mongod", "mongod-2"]
    master = masters.begin(text)
    started = master.wait_all(*(Event("DaemonStarted", name=name) for name in names))
    pids = [int(match["pid"]) for match in started]
    assert pids == pids_of(directory)
    for port in ports:
        ping(port)
    master.kill()
    for port in ports:
        ping(port)

    master = masters.begin(text)
    found = master.wait_all(*(Event("DaemonAdopted", name=name) for name in names))
    assert [int(match["pid"]) for match in found] == pids
    assert master.stop() == 0
    for port in ports:
        ping(port)


def pids_of(directory):
    return [read_pid(directory / f"mongo{n}.pid") for n in (1, 2)]


@pytest.mark.slow
def test_forking_server_full_lifecycle(masters, mongod):
    masters.allow_survivors()
    directory = masters.directory
    command, port = make_command(mongod, directory, "db")
    log = directory / "mongod.log"
    text = f"smart-attach-daemon = {directory}/db.pid {command} --fork --logpath {log}\n"
    check_smart_lifecycle(
        masters,
        text,
        name="mongod",
        pidfile=directory / "db.pid",
        work=lambda: ping(port),
    )
    # The killed instance left its lock file, and the next instance detected that.
    assert "nclean" in log.read_text()


@pytest.mark.slow
def test_server_shuts_down_cleanly_when_notified(masters, mongod):
    """MongoDB leaves a stale pidfile, which must not be attributed to the next instance."""
    masters.allow_survivors()
    directory = masters.directory
    command, port = make_command(mongod, directory, "db")
    pidfile = directory / "db.pid"
    text = f"attach-daemon2 = cmd={command},pidfile={pidfile},notifypid,name=db\n"
    master, pid = start_smart(masters, text, "db")
    ping(port)
    assert master.stop() == 0
    wait_and_reap(pid)
    assert (directory / "db" / "mongod.lock").stat().st_size == 0
    assert os.path.exists(pidfile)

    master, new = start_smart(masters, text, "db")
    assert master.has_line(rf"db: the pidfile {pidfile} refers to pid {pid}, which is not running")
    ping(port)
    newest = replace_killed(master, "db", new)
    ping(port)
    master.kill()
    start_adopting(masters, text, "db", newest)


@needs_root
def test_example_runs_two_unprivileged_servers(open_masters, mongod):
    open_masters.allow_survivors()
    directory = open_masters.directory
    if not FOUND:  # the checkout may be inaccessible to other users
        mongod = f"/usr/bin/python3 {shutil.copy(mongod, directory)}"
    ports = free_port(), free_port()
    text = Path(ROOT, "lowsuper/examples/mongodb.ini").read_text()
    for old, new in {
        "-o mongodb -g mongodb": "-o nobody",
        "uid=mongodb": "uid=nobody",
        "750 mongodb": "750 nobody",
        "cmd=mongod": f"cmd={mongod}",
        "/run/mongodb": f"{directory}/run",
        "/var/lib/mongodb": str(directory),
        "for = 1 2": "for = {} {}".format(*ports),
        "5000%(_)": "%(_)",
    }.items():
        text = text.replace(old, new)
    master = open_masters.start(f"{text}log = null\n")
    for port in ports:
        ping(port)
    assert master.stop() == 0
    for port in ports:
        ping(port)
