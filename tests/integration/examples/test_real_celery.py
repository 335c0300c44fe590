"""Test a Celery worker as a smart daemon that runs in the foreground and writes a pidfile.

The broker is a directory so that other processes can reach it. The worker reads a message file as
soon as it appears, so the client writes it elsewhere first.
"""

import itertools
import os
import signal
import sys
from signal import SIGTERM

import pytest

from tests.support.effort import slow_except
from tests.support.masters import wait_file, wait_text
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
