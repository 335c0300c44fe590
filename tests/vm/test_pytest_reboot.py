"""Test the pytest plugin with a machine that it can reboot. On demand; see vagrant/machines.sh."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from machine import MAX_UPTIME, ROOT, Disk, on_demand, open_machine

pytestmark = [pytest.mark.xdist_group("pytest-reboot"), on_demand]

PROVISIONED = (
    "[daemon:old]\ncommand = redis-server --port 7000 --save ''\nready = tcp:127.0.0.1:7000"
)
EXTRA = """
[daemon:cache]
command = redis-server --bind 127.0.0.1 --port 7000 --save ''
ready = tcp:127.0.0.1:7000
[daemon:idle]
command = sleep 1000
listen = 127.0.0.1:0
env = PORTS=%(port:idle) %(free-port:other)
"""
TESTS = """
import socket
from pathlib import Path
import pytest

def sql(services, text):
    command = ["psql", services.environ["DATABASE"], "-Atc", text]
    return services.exec("postgres", command, check=True).stdout

def run(services, script):
    return services.exec("idle", script, check=True).stdout

@pytest.mark.parametrize("crash", [False, True])
def test_reboot(services, crash):
    identity = services.address, services.directory, run(services, "echo $PORTS")
    boot = run(services, "cat /proc/sys/kernel/random/boot_id")
    Path("late").write_text(str(crash))
    run(services, f"echo kept >{crash}; sync {crash} .")
    sql(services, f"create table t_{crash} as select 42")
    with socket.create_server(("127.0.0.1", 9100)), services.expose(9100):
        with services.override("idle", env="MODE=strict"):
            services.reboot(crash=crash, timeout=900)
            assert run(services, "echo $MODE") == "strict\\n"
        run(services, "bash -c ': </dev/tcp/127.0.0.1/9100'")
    assert run(services, "cat /proc/sys/kernel/random/boot_id") != boot
    assert (services.address, services.directory, run(services, "echo $PORTS")) == identity
    assert sql(services, f"table t_{crash}") == "42\\n"
    log = services.fetch(f"{services.directory}/.logs/postgres.log").read_text()
    assert ("automatic recovery" in log) == crash
    assert run(services, f"cat late {crash}") == f"{crash}kept\\n"
    assert run(services, "systemctl is-active lowsuper@services || :") == "inactive\\n"
    socket.create_connection((services.address, 5432)).close()
"""


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    """A machine that survives its reboots. Its ssh configuration is in `guest.config`."""
    place = os.environ.get("LOWSUPER_VM_DISK") or tmp_path_factory.mktemp("disk")
    disk = Disk(Path(place, "postgresql"), "dbus", "postgresql", "redis-server")
    directory = tmp_path_factory.mktemp("guest")
    with open_machine(disk, directory, options=("-action", "reboot=reset")) as machine:
        machine.config = directory / "ssh-config"
        yield machine


def run_pytest(guest, project):
    env = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-v", f"--lowsuper-ssh-config={guest.config}"],
        cwd=project,
        env={name: text for name, text in env.items() if not name.startswith("LOWSUPER_")},
        capture_output=True,
        text=True,
        timeout=MAX_UPTIME,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr + guest.text
    guest.connect()
    guest.wait("! ls -d /var/tmp/lowsuper-*")
    return done.stdout


def test_template(guest, tmp_path):
    project = shutil.copytree(ROOT / "vagrant/project", tmp_path / "shop")
    assert "6 passed" in run_pytest(guest, project)


def test_postgresql_of_the_manual(guest, tmp_path):
    guest.write("/etc/lowsuper/services.ini", PROVISIONED)
    guest.run("systemctl enable --now lowsuper@services")
    page = (ROOT / "docs/lowsuper-python.7.rst").read_text()
    (block,) = re.findall(r"code-block:: ini\n\n((?:    .*\n|\n)+)", page)
    (tmp_path / "services.ini").write_text(textwrap.dedent(block) + EXTRA)
    (tmp_path / "test_it.py").write_text(TESTS)
    shutil.copy(ROOT / "vagrant/project/pytest.ini", tmp_path)
    assert "2 passed" in run_pytest(guest, tmp_path)
    guest.wait("lowsuper -n services is-ready old")
