"""The boot master that follows a crashed one."""

from __future__ import annotations

import json

import pytest

from tests.support.machines import Machine
from tests.support.masters import RUNTIME, needs_root

pytestmark = needs_root

CONFIG = """
[daemon:format]
command = sh -c 'echo format >>/run/runs'
type = oneshot
[daemon:app]
command = sleep 1000
requires = format
[daemon:slow]
command = sh -c 'echo slow >>/run/runs; echo begun; [ -e /run/go ] || sleep 1000'
type = oneshot
requires = app
"""


class TwiceBootedMachine(Machine):
    """A machine whose master is started a second time, as lowsuper-init would do."""

    program = ("sh", "-c", '"$@"; touch /run/go; exec "$@"', "sh", *Machine.program)


@pytest.fixture
def machine(tmp_path):
    (tmp_path / "etc/lowsuper").mkdir(parents=True)
    (tmp_path / "etc/lowsuper/init.ini").write_text(CONFIG)
    machine = TwiceBootedMachine(tmp_path, env={RUNTIME: "/run/test"})
    try:
        machine.wait_output("^begun$")
        yield machine
    finally:
        machine.end()


def ctl(machine, *arguments):
    return machine.run("env", f"{RUNTIME}=/run/test", *machine.program[4:], *arguments)


def describe(machine):
    return json.loads(ctl(machine, "status", "--json"))["instance"]


def test_crash_is_reported_and_only_unfinished_oneshots_run_again(machine):
    first = describe(machine)
    assert "notices" not in first
    machine.run("sh", "-c", f"kill -KILL {first['pid']}")
    machine.wait_event("StartupCompleted", count=3, failed=0)
    assert machine.run("cat", "/run/runs").split() == ["format", "slow", "slow"]
    ctl(machine, "reexec")
    (notice,) = describe(machine)["notices"]
    assert notice in machine.text
    assert notice in ctl(machine, "status")
    ctl(machine, "is-ready", "format", "app", "slow")
    ctl(machine, "start", "format")
    assert machine.run("cat", "/run/runs").split() == ["format", "slow", "slow", "format"]


def test_master_that_follows_a_normal_exit_runs_everything(machine):
    ctl(machine, "stop", "slow")
    machine.wait_ready()
    ctl(machine, "shutdown")
    machine.wait_event("StartupCompleted", count=3, failed=0)
    assert machine.run("cat", "/run/runs").split() == ["format", "slow"] * 2
    assert "notices" not in describe(machine)
