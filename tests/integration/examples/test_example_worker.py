"""The example worker, with dash and BusyBox on the host, and in an image."""

from __future__ import annotations

import json
import os
import re
import signal

import pytest

from lowsuper.check.command import main as check
from tests.support.control import socket_of
from tests.support.events import exited
from tests.support.guides import IsolatedShell, Step
from tests.support.hosts.images import build_image
from tests.support.hosts.jails import own_mounts
from tests.support.masters import find_program, needs_root, send
from tests.support.programs.real_programs import read_example

# It stands in for php. Each run takes the next line of ./jobs: an exit status, or "long" for a job
# that lasts until a stop signal, and then takes a moment to finish.
WORKER = """#!/bin/sh
echo >>runs
job=$(busybox sed -n "$(busybox wc -l <runs)p" jobs)
test "${job:-long}" = long || { echo "exits with $job"; exit "$job"; }
trap 'sleep 0.2; echo finished; exit 0' TERM INT
echo "works in $(pwd -P) as $$"
while :; do sleep 0.05; done
"""


@pytest.fixture(
    params=[
        "dash",
        pytest.param("busybox", marks=pytest.mark.slow),
        pytest.param("image", marks=[pytest.mark.slow, needs_root]),
    ]
)
def configure(request, tmp_path):
    """Return a function that prepares the worker's jobs, and returns the configuration."""

    def on_host(*jobs):
        for release in ("1", "2"):
            (tmp_path / release).mkdir()
            (tmp_path / release / "jobs").write_text("\n".join(map(str, jobs)))
        (tmp_path / "current").symlink_to("1")
        programs = tmp_path / "bin"
        programs.mkdir()
        (programs / "sh").symlink_to(find_program(request.param))
        (programs / "php").write_text(WORKER)
        (programs / "php").chmod(0o755)
        find_program("busybox")
        text = read_example("worker", app=str(tmp_path))
        return text.replace("uid = www-data", f"env = PATH={programs}:{os.defpath}")

    def in_image(*jobs):
        files = {"/bin/php": WORKER, "/tmp/jobs": "\n".join(map(str, jobs))}
        build_image(tmp_path / "app.tar", files=files, WorkingDir="/tmp")
        text = read_example("worker").replace("uid = www-data", "")
        text = text.replace("edition = 2", "edition = 2\nimage-dir = {T}/images")
        return re.sub(r"(?m)^release = .*", "image = oci-archive:{T}/app.tar", text)

    if request.param == "image":
        with own_mounts():
            yield in_image
    else:
        yield on_host


on_dash = pytest.mark.parametrize("configure", ["dash"], indirect=True)


@on_dash
def test_check_has_no_warning(masters, configure, capfd):
    assert check(["--json", str(masters.write(configure()))]) == 0
    assert json.loads(capfd.readouterr().out)["problems"] == []


@pytest.mark.slow
def test_only_a_failure_ends_the_loop(masters, configure):
    # No long job may follow: a worker that the shell is about to fork misses the stop signal.
    master = masters.begin(configure(*[0, 12, 3] * 10))
    master.wait_event("DaemonDied", name="queue", status=exited(3))
    assert master.stop() == 0
    for status in (0, 12):
        assert not master.has_event("DaemonDied", status=exited(status))


@pytest.mark.parametrize("name", ["TERM", pytest.param("INT", marks=pytest.mark.slow)])
def test_stop_lets_the_job_finish(masters, configure, name):
    text = configure("long").replace("exit TERM", f"exit {name}")
    master = masters.begin(f"{text}stopsignal = {name}\n")
    master.wait_output("works in")
    assert master.stop() == 0
    assert master.has_line("finished$")
    assert master.text.count("works in") == 1


@pytest.mark.slow
def test_stop_between_two_runs_ends_the_loop(masters, configure):
    master = masters.begin(configure(0).replace("sleep 1", "echo pauses; sleep 1"))
    master.wait_output("pauses$")
    assert master.stop() == 0  # long before stop_timeout


@pytest.mark.slow
@on_dash
def test_only_apply_changes_the_release(masters, configure, tmp_path):
    master = masters.begin(configure("long") + "min_uptime = 100ms\n")
    worker = int(master.wait_output(r"works in .*/1 as (\d+)$")[1])
    (tmp_path / "current").unlink()
    (tmp_path / "current").symlink_to("2")
    send(worker, signal.SIGTERM)  # like "artisan queue:restart"
    master.wait_output("works in .*/1 ")
    with IsolatedShell(tmp_path) as shell:
        shell.check(Step(f"lowsuper apply -q -n {socket_of(masters)}"))
    master.wait_output("works in .*/2 ")


@pytest.mark.slow
@on_dash
@pytest.mark.parametrize(
    ("keys", "event"), [("ready|start_timeout", "StartTimedOut"), ("health", "HealthCheckFailed")]
)
def test_probe_exposes_a_worker_that_does_not_work(masters, configure, keys, event):
    text = re.sub(rf"(?m)^; (?=({keys}) = )", "", configure(*[0] * 100))
    timing = "health_every = 100ms\n" * (keys == "health")
    masters.begin(text.replace("= 30s", "= 500ms") + timing).wait_event(event, name="queue")
