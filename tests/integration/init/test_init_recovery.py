"""The boot master that follows a crashed one."""

from __future__ import annotations

import json

import pytest

from tests.support.hosts.machines import Machine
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
def machine(tmp_path, request):
    (tmp_path / "etc/lowsuper").mkdir(parents=True)
    (tmp_path / "etc/lowsuper/init.ini").write_text(CONFIG + getattr(request, "param", ""))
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


@pytest.mark.slow
def test_master_that_follows_a_normal_exit_runs_everything(machine):
    ctl(machine, "stop", "slow")
    machine.wait_ready()
    ctl(machine, "shutdown")
    machine.wait_event("StartupCompleted", count=3, failed=0)
    assert machine.run("cat", "/run/runs").split() == ["format", "slow"] * 2
    assert "notices" not in describe(machine)


def oneshot(name, dependency):
    command = f"command = sh -c 'echo {name} >>/run/more'"
    return f"[daemon:{name}]\n{command}\ntype = oneshot\n{dependency}\n"


DEPENDENTS = (
    "[daemon:smart]\ncommand = sleep 1000\npidfile = /run/smart.pid\ndaemonize = true\n"
    + oneshot("seed", "requires = app")
    + oneshot("index", "after = seed")
    + oneshot("migrate", "requires = smart format")
    + oneshot("stopped", "")
)


@pytest.mark.slow
@pytest.mark.parametrize("machine", [DEPENDENTS], ids=["dependents"], indirect=True)
def test_oneshot_runs_again_if_it_was_stopped_or_its_dependency_starts_again(machine):
    ctl(machine, "wait", "index", "migrate", "stopped")
    ctl(machine, "stop", "stopped")
    machine.run("sh", "-c", f"rm /run/more; kill -KILL {describe(machine)['pid']}")
    machine.wait_event("StartupCompleted", count=8, failed=0)
    runs = machine.run("cat", "/run/more").split()
    assert sorted(runs) == ["index", "seed", "stopped"]
    assert runs.index("seed") < runs.index("index")
