"""Test the vagrant/project template with real Vagrant. See vagrant/machines.sh."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from machine import ROOT

pytestmark = [
    pytest.mark.xdist_group("machine"),
    pytest.mark.skipif(
        "LOWSUPER_BOX" not in os.environ or "LOWSUPER_STATE" not in os.environ,
        reason="on demand: sh vagrant/machines.sh vagrant",
    ),
]

TEMPLATE = ROOT / "vagrant/project"
SERVICES = (TEMPLATE / "services.ini").read_text()
TIMEOUT = 1200.0
PING = "sh with-machine.sh --port {0} -- sh -c 'redis-cli -p $PORT_{0} ping'"


class Project:
    """A copy of the template."""

    def __init__(self, path: Path):
        self.path = path

    def run(self, command: str, status: int = 0) -> str:
        excluded = ("PYTEST_", "VAGRANT_CWD", "VAGRANT_DOTFILE_PATH", "LOWSUPER_")
        env = {name: text for name, text in os.environ.items() if not name.startswith(excluded)}
        env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
        env |= {"LOWSUPER": str(ROOT), "LOWSUPER_BOX": os.environ["LOWSUPER_BOX"]}
        result = subprocess.run(
            ["sh", "-c", command],
            cwd=self.path,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        with (self.path.parent / "commands.log").open("a") as log:
            log.write(f"$ {command}\n{result.stdout}")
        assert result.returncode == status, result.stdout
        return result.stdout

    def configure(self, text: str) -> None:
        (self.path / "services.ini").write_text(text)


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    project = Project(shutil.copytree(TEMPLATE, tmp_path_factory.mktemp("project") / "shop"))
    try:
        project.run("vagrant up")
        yield project
    finally:
        project.run("vagrant destroy --force")


def test_suite_passes_in_both_places(project):
    project.configure(SERVICES)
    assert "6 passed" in project.run("pytest")
    assert "6 passed" in project.run("pytest --lowsuper-vagrant")
    assert "5 passed, 1 skipped" in project.run("pytest --lowsuper-vagrant=default -n 2")
    project.run("vagrant ssh -c 'sudo lowsuper wait redis'")


def test_unit_gets_a_fresh_run_directory(project):
    project.configure((ROOT / "tests/example/services.ini").read_text())
    shutil.copy(ROOT / "tests/example/app.py", project.path)
    project.run("vagrant provision")
    for _ in range(2):
        assert "5 passed" in project.run("pytest --lowsuper-vagrant -k 'not reboot'")
    assert "PONG" in project.run(PING.format(6379))


def test_fixed_port_does_not_conflict_with_the_unit(project):
    project.configure(SERVICES.replace("--bind %(run-address)", "--bind 0.0.0.0"))
    assert "6 passed" in project.run("pytest --lowsuper-vagrant")


def test_broken_file_fails_everywhere(project):
    project.configure(SERVICES + "restart = sometimes\n")
    for command in ("pytest", "pytest --lowsuper-vagrant"):
        assert "services.ini:14" in project.run(command, 1)
    assert "services.ini:14" in project.run(PING.format(6379), 125)
    assert "services.ini:14" in project.run("vagrant provision", 1)
    assert "services.ini:14" in project.run(PING.format(6379), 125)
    project.configure(SERVICES)
    assert "PONG" in project.run(PING.format(6379))


def test_provision_fails_if_a_daemon_cannot_start(project):
    project.configure(SERVICES + "[daemon:db]\ncommand = cat /no-data\ntype = oneshot\n")
    assert "cat: /no-data" in project.run("vagrant provision", 1)


def test_provision_applies_the_changed_files(project):
    (project.path / "redis.ini").write_text(SERVICES.replace("6379", "6380"))
    project.configure("[lowsuper]\nedition = 1\nini = %dredis.ini\n")
    project.run("vagrant provision")
    assert "PONG" in project.run("vagrant ssh -c 'redis-cli -p 6380 ping'")


def test_logs_are_saved_after_a_failure(project):
    project.configure(SERVICES)
    project.run("sh with-machine.sh -- sh -c 'exit 3'", 3)
    assert "Ready to accept connections" in (project.path / "machine-logs/redis.log").read_text()
    assert "redis: started" in (project.path / "machine-logs/journal").read_text()
