"""Clients under `lowsuper run` reach the master of that run, and never another one."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys

import pytest

import lowsuper
from tests.support.hosts.jails import make_root
from tests.support.masters import DEADLINE, PROGRAM, RUNTIME, needs_root

LOWSUPER = shlex.join(PROGRAM)
DB = "[daemon:db]\ncommand = sleep 1000\n"
STOP_AND_REPORT = '$L stop -q db; $L is-active db -n "$CASE"'


class Project:
    """A directory with a development master, and a second file for `lowsuper run`."""

    def __init__(self, directory):
        self.directory, self.case = directory, directory / "tests" / "case.ini"
        self.case.parent.mkdir()
        self.socket = f"{directory}/.run/dev.sock"
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("LOWSUPER_")}
        self.env |= {RUNTIME: f"{directory}/.run", "L": LOWSUPER, "CASE": str(self.case)}

    def start(self, name, text):
        (self.directory / name).write_text(text)
        argv = [*shlex.split(LOWSUPER), name]
        return subprocess.Popen(argv, cwd=self.directory, env=self.env, stderr=subprocess.DEVNULL)

    def shell(self, script, **env):
        return subprocess.run(
            ["sh", "-c", script],
            cwd=self.directory,
            env=self.env | env,
            capture_output=True,
            text=True,
            timeout=6 * DEADLINE,
            check=False,
        )

    def run(self, script, text=DB, **env):
        self.case.write_text(text)
        return self.shell(f'exec $L run "$CASE" -- sh -c {shlex.quote(script)}', **env)

    def state(self):
        with lowsuper.connect(self.socket) as master:
            return master.status()["db"].state


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    with project.start("dev.ini", DB) as master:
        try:
            assert project.shell("$L wait db -n dev.ini").returncode == 0
            yield project
        finally:
            master.terminate()


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        "$L stop -q db",
        "$L stop -q db -n ''",
        "cd / && $L stop -q db",
        f"env -i {RUNTIME}=${RUNTIME} $L stop -q db",
        f"""{sys.executable} -c 'import lowsuper; lowsuper.connect().stop("db")'""",
    ],
)
def test_command_stops_its_own_daemon(project, script):
    assert project.run(f'{script}; $L is-active db -n "$CASE"').stdout == "stopped\n"
    assert project.state() == "running"


@pytest.mark.parametrize("variable", ["LOWSUPER_SOCKET", "LOWSUPER_INSTANCE"])
def test_inherited_selection_is_overridden(project, variable):
    value = project.socket if variable == "LOWSUPER_SOCKET" else "dev"
    assert project.run(STOP_AND_REPORT, **{variable: value}).stdout == "stopped\n"
    assert project.state() == "running"


def test_file_with_the_name_of_another_master(project):
    project.case = project.case.with_name("dev.ini")
    assert project.run(STOP_AND_REPORT, CASE=str(project.case)).stdout == "stopped\n"
    assert project.state() == "running"


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    "script", ["$L stop db -n dev", "$L stop db -n $DEV", "LOWSUPER_SOCKET=$DEV $L stop db"]
)
def test_explicit_selection_takes_precedence(project, script):
    assert project.run(script, DEV=project.socket).returncode == 0
    assert project.state() == "stopped"


@pytest.mark.slow
def test_nested_run_has_its_own_master(project):
    script = """$L run -q "$CASE" -- sh -c '$L stop -q db; $L is-active db'; $L is-active db"""
    assert project.run(script).stdout == "stopped\nrunning\n"
    assert project.state() == "running"


@pytest.mark.parametrize("path", ["none", "{dev}"])
def test_master_without_a_socket_is_not_substituted(project, path):
    text = f"[lowsuper]\ncontrol-socket = {path.format(dev=project.socket)}\n{DB}"
    assert '"no-master"' in project.run("$L stop db --json", text).stdout
    assert project.state() == "running"


@pytest.mark.slow
def test_successor_on_the_same_path_is_not_substituted(project):
    script = """
        $L shutdown -q
        $L "$CASE" 2>/dev/null &
        $L wait -q db -n "$CASE"
        $L stop db --json
        $L is-active db -n "$CASE"
        kill $!; wait
    """
    refusal, state = project.run(script).stdout.splitlines()
    assert '"no-master"' in refusal
    assert state == "running"


@pytest.mark.slow
def test_daemon_and_hook_reach_their_own_master(project):
    text = f"""{DB}
[daemon:cache]
command = sleep 1000
[daemon:job]
start = manual
type = oneshot
pre_start = {LOWSUPER} stop cache
command = {LOWSUPER} stop db
"""
    result = project.run("$L apply -q; $L start -q job; $L is-active db cache", text)
    assert result.stdout == "stopped\nstopped\n", result.stderr
    assert project.state() == "running"


@pytest.mark.slow
def test_selection_is_not_a_configuration_change(project):
    assert project.run("$L diff").stdout == "no changes\n"


@pytest.mark.slow
@needs_root
def test_command_reaches_a_jailed_master(project, tmp_path):
    text = f"[lowsuper]\nnamespace = {make_root(tmp_path / 'root')}\n{DB}"
    result = project.run(f"$L diff; {STOP_AND_REPORT}", text)
    assert result.stdout == "no changes\nstopped\n", result.stderr
    assert project.state() == "running"


@pytest.mark.slow
def test_daemon_of_an_ordinary_master_prefers_that_master(project):
    text = f"{DB}[daemon:job]\nafter = db\ntype = oneshot\nenv = {RUNTIME}={project.env[RUNTIME]}\n"
    with project.start("tests/case.ini", f"{text}command = {LOWSUPER} stop db\n") as master:
        try:
            result = project.shell('$L wait -q job -n "$CASE"; $L is-active db -n "$CASE"')
        finally:
            master.terminate()
    assert result.stdout == "stopped\n", result.stderr
    assert project.state() == "running"


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["LOWSUPER_SOCKET", "LOWSUPER_INSTANCE"])
def test_empty_selection_overrides_the_environment(project, variable):
    script = (
        f"export {variable}={project.case}.missing; $L is-active db -q || $L is-active db -n ''"
    )
    assert project.shell(script).stdout == "running\n"
    assert project.shell(script.removesuffix(" -n ''")).returncode != 0
