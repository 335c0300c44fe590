"""Test a Celery worker as a smart daemon that runs in the foreground and writes a pidfile.

The broker is a directory so that other processes can reach it. The worker reads a message file as
soon as it appears, so the client writes it elsewhere first.
"""

import itertools
import os
import signal
import sys
from pathlib import Path
from signal import SIGTERM

import pytest

from tests.support.effort import slow_except
from tests.support.legion.virtual_network import VirtualNetwork
from tests.support.masters import needs_root, wait_file, wait_text
from tests.support.polling import attempts
from tests.support.programs.real_programs import check_smart_lifecycle, run_client

PREFORK = "prefork --concurrency 1"
TASKS = """\
import os
import pathlib
import time

import celery

HERE = pathlib.Path(__file__).parent
app = celery.Celery("tasks", broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": str(HERE / "queue"),
    "data_folder_out": str(HERE / "made"),
    "control_folder": str(HERE / "control"),
    "polling_interval": 0.1,
}


@app.task
def write(path):
    while os.path.exists(f"{path}.hold"):
        pathlib.Path(f"{path}.begun").touch()
        time.sleep(0.05)
    pathlib.Path(path).write_text(f"{os.getpid()} {os.getppid()}\\n")
"""

CLIENT = """\
import sys

import tasks

for line in sys.stdin:
    tasks.write.delay(line.strip())
    for made in (tasks.HERE / "made").iterdir():
        made.rename(tasks.HERE / "queue" / made.name)
"""


@pytest.fixture
def celery():
    path = os.path.join(os.path.dirname(sys.executable), "celery")
    assert os.path.exists(path), "celery is not installed: pip install .[test]"
    return path


@pytest.fixture
def directory(masters):
    """Return a directory with the application."""
    (masters.directory / "tasks.py").write_text(TASKS)
    for name in ("queue", "made", "control"):
        (masters.directory / name).mkdir()
    # Kombu creates this table before it locks it, so the client or the worker could find it empty.
    (masters.directory / "control/celery.exchange").write_text("[]")
    return masters.directory


def test_celery_finishes_its_task_when_it_is_stopped(masters, directory, celery):
    master = masters.start(
        f"[uwsgi]\nchdir = {directory}\n[daemon:celery]\nstop_group = false\nstop_timeout = 60s\n"
        f"command = {celery} -A tasks worker --pool prefork --concurrency 1\n"
    )
    result, hold = directory / "result", directory / "result.hold"
    hold.touch()
    with run_client(sys.executable, "-c", CLIENT, cwd=directory) as put:
        put(result)
        wait_file(directory / "result.begun", 60)  # startup needs seconds of CPU time
    master.signal(SIGTERM)
    master.wait_event("DaemonStopping", name="celery", reason="stop", signal=signal.SIGTERM)
    hold.unlink()
    assert master.wait(60) == 0
    assert result.exists()


@pytest.mark.slow
@pytest.mark.parametrize("pool", slow_except(["solo", PREFORK], PREFORK))
def test_celery_runs_tasks_before_and_after_its_master_is_replaced(
    masters, directory, celery, pool
):
    masters.allow_survivors()
    pidfile = directory / "celery.pid"
    numbers = itertools.count()

    def work():
        """Put a task into the queue and wait until the worker has done it."""
        result = directory / f"result-{next(numbers)}"
        put(result)
        who = wait_text(result, r"^(\d+) (\d+)$", 60)  # startup needs seconds of CPU time
        assert pidfile.read_text().strip() in who.groups()

    with run_client(sys.executable, "-c", CLIENT, cwd=directory) as put:
        check_smart_lifecycle(
            masters,
            f"chdir = {directory}\n"
            f"smart-attach-daemon = {pidfile} {celery} -A tasks worker --pidfile={pidfile}"
            f" --pool {pool}\n",
            name="celery",
            pidfile=pidfile,
            work=work,
        )


LINES = """\
[uwsgi]
master = true
socket = :3031
legion-mcast = mylegion 225.1.1.1:9191 90 bf-cbc:mysecret
legion-smart-attach-daemon = mylegion /tmp/celery-beat.pid celery beat --pidfile=/tmp/celery-beat.pid
"""  # noqa: E501
OWN_TMP = """\
if [ "$1" = /tmp ]; then mkdir -p "$0$2" && mount --bind "/tmp$2" "$0$2"; fi
mount --rbind "$0" /tmp
cd "$0"
shift 2
exec "$@"
"""
TAKEOVER = 60.0
"""Seconds: a tolerance, and celery's own start on a busy machine."""


@pytest.fixture
def wire():
    found = VirtualNetwork(3)
    yield found
    found.close()


class Machines:
    """Masters that share one configuration file, each with a private /tmp."""

    def __init__(self, masters, wire):
        self.nodes = {}
        directory = masters.directory
        path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        inside = str(directory).startswith("/tmp/")
        for number, place in wire.places.items():
            home = Path(f"{directory}/tmp{number}")
            home.mkdir()
            tmp = ("/tmp", str(directory)[4:]) if inside else ("", "")
            prefix = (*place.prefix, "unshare", "--mount", "--propagation=private")
            prefix += ("sh", "-ec", OWN_TMP, str(home), *tmp)
            self.nodes[number] = masters.begin(
                LINES, name=f"beat{number}.ini", prefix=prefix, env={"PATH": path}
            )

    def find_beats(self):
        """Return the nodes that run a celery beat, with its pid."""
        found = {}
        for number, node in self.nodes.items():
            node.drain()
            for pid in node.family():
                # Setup commands name the test's directory, which contains "celery_beat".
                if b"celery beat" in read_line(pid).replace(b"\0", b" "):
                    found[number] = pid
        return found

    def wait_beat(self, *others):
        """Wait until one instance runs, with its pidfile, on a node that is not in `others`."""

        def find_new():
            found = self.find_beats()
            assert len(found) < 2, found
            for number, pid in found.items():
                pidfile = self.nodes[number].home / "celery-beat.pid"
                if number not in others and pidfile.exists() and pidfile.read_text():
                    assert int(pidfile.read_text()) == pid
                    return number
            return None

        for _ in attempts(
            lambda: "\n".join(each.text for each in self.nodes.values()), TAKEOVER, 0.1
        ):
            if (number := find_new()) is not None:
                break
        return number


def read_line(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


@needs_root
@pytest.mark.slow
def test_celery_beat_runs_on_one_node(wire, masters):
    """Celery beat runs on only one legion node, using the example from uWSGI's manual.

    The example uses bf-cbc, which uWSGI itself cannot load with OpenSSL 3. Three nodes share the
    configuration. Each has a private /tmp, and the highest UUID wins the election.
    """
    masters.allow_survivors()
    machines = Machines(masters, wire)
    for number, node in machines.nodes.items():
        node.home = Path(f"{masters.directory}/tmp{number}")
    first = machines.wait_beat()
    assert machines.nodes[first].stop() == 0
    second = machines.wait_beat(first)
    machines.nodes[second].kill()  # the smart daemon survives only until the lease expires
    third = machines.wait_beat(first, second)
    assert machines.nodes[third].stop() == 0
    assert not machines.find_beats()
