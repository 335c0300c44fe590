"""The recipe of "Running containers" for a Kubernetes Job succeeds only if its work is done."""

from __future__ import annotations

import json
import os
import re
import signal

import pytest

from tests.support.guides import DOCS
from tests.support.masters import children_of, needs_root

CONTAINER = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
JOB = """\
[lowsuper]
edition = 2
kill-domain = shim
[daemon:step]
type = oneshot
restart = never
command = {step}
"""
PROXY = "[daemon:proxy]\ncommand = sleep 1000\nmin_uptime = 10ms\n"
UNFINISHED = "echo working; exec sleep 1000"
GRACEFUL = "sleep 1000 & trap 'exit 0' TERM; echo working; wait"


def drain_node(master):
    master.wait_output("^working")
    (first,) = children_of(master.pid)
    os.kill(first, signal.SIGTERM)


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "upload", "status"),
    [
        ("touch result", "test -e result", 0),
        ("false", "true", 125),
        ("true", "exit 3", 3),
        (UNFINISHED, "true", 143),
        (GRACEFUL, "true", 143),
        ("true", UNFINISHED, 143),
    ],
)
def test_status_of_the_guides_job(masters, step, upload, status):
    # `run` waits only for a step that is a oneshot. Without `restart = never`, a failed one would
    # start again just before `run` stops it.
    (command,) = re.findall(r"CMD (.*job\.ini.*)", (DOCS / "containers.rst").read_text())
    path = masters.write(JOB.format(step=step) + PROXY)
    _, *arguments = json.loads(command.replace("/etc/lowsuper/job.ini", str(path)))
    script = masters.directory / arguments[-1]
    script.write_text(f"#!/bin/sh\n{upload}\n")
    script.chmod(0o755)
    master = masters.launch(*arguments, prefix=CONTAINER)
    if status == 143:
        drain_node(master)
    assert master.wait() == status
    assert "exit status 0" not in master.text


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize(("step", "status"), [(UNFINISHED, 143), (GRACEFUL, 0)])
def test_interrupted_exit_when_done_in_a_container(masters, step, status):
    master = masters.begin(JOB.format(step=step), "--exit-when-done", prefix=CONTAINER)
    drain_node(master)
    assert master.wait() == status
    assert master.has_event("ShutdownCompleted", code=status)


@pytest.mark.parametrize(
    "options",
    [(), pytest.param(("--unshare", "pid"), marks=[needs_root, pytest.mark.slow])],
    ids=["host", "jail"],
)
def test_interrupted_exit_when_done(masters, options):
    master = masters.begin(JOB.format(step=UNFINISHED), "--exit-when-done", *options)
    master.wait_output("^working")
    assert master.stop() == 143


@pytest.mark.parametrize(
    "options",
    [(), pytest.param(("--unshare", "pid"), marks=[needs_root, pytest.mark.slow])],
    ids=["host", "jail"],
)
def test_log_of_a_failed_run_claims_no_exit_status(masters, options):
    log = masters.directory / "log"
    path = masters.write(JOB.format(step="true"))
    master = masters.launch("run", str(path), "--logto", str(log), *options, "--", "false")
    assert master.wait() == 1
    assert "shutdown complete" in log.read_text()
    assert "status 0" not in log.read_text().partition("shutdown complete")[2]


ONCE = "[daemon:{0}]\ntype = oneshot\ncommand = {1}\n"
SETUP = ONCE.format("setup", "true")


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("daemons", "code"),
    [
        (SETUP + ONCE.format("more", "sh -c 'sleep 0.2; exit 0'"), 0),
        (SETUP + "[daemon:web]\ncommand = sh -c 'sleep 0.1; exit 3'\nrestart = no\n", 3),
        (SETUP + "[daemon:web]\ncommand = sh -c 'kill -TERM $$'\nrestart = no\n", 143),
        # A daemon that requires the failed daemon never starts.
        (
            ONCE.format("bad", "sh -c 'exit 4'")
            + "max_restarts = 1\n[daemon:web]\ncommand = cat\nrequires = bad\n",
            4,
        ),
        ("[daemon:web]\ncommand = /no/such/program\nrestart = no\n", 1),
    ],
)
def test_master_exits_when_all_daemons_finish(masters, daemons, code):
    """`exit-when-done` and the resulting exit status of the master."""
    master = masters.begin("[uwsgi]\nexit-when-done = true\n" + daemons)
    assert master.wait() == code, master.text
    assert master.has_event("ShutdownStarted", reason="all daemons have finished", count=0)
