"""Disabled daemons under `lowsuper boot`."""

from __future__ import annotations

import subprocess

import pytest

from lowsuper.linux import proc
from tests.support.hosts.machines import Machine, unique_instance_name
from tests.support.masters import RUNTIME, needs_root

pytestmark = needs_root

SSH = "[daemon:ssh]\ncommand = sleep 1000\n"
STATE = "[lowsuper]\nstate-dir = /data/state\n"


@pytest.fixture
def boot(tmp_path):
    machines, environment = [], {"UWSGI_INSTANCE": unique_instance_name(), RUNTIME: "/run/test"}
    (directory := tmp_path / "etc/lowsuper").mkdir(parents=True)
    (tmp_path / "data").mkdir()
    (directory / "fallback.ini").write_text(STATE + SSH)

    def reboot(text):
        while machines:
            machines.pop().end()
        (directory / "init.ini").write_text(text)
        machines.append(RetryingMachine(tmp_path, env=environment))
        return machines[0].wait_ready()

    yield reboot
    for machine in machines:
        machine.end()


class RetryingMachine(Machine):
    """A machine whose master is started a second time, as lowsuper-init would do."""

    program = ("sh", "-c", '"$@" || exec "$@"', "sh", *Machine.program)


def disable_ssh(machine):
    machine.run("env", f"{RUNTIME}=/run/test", *Machine.program, "disable", "ssh")


def test_record_survives_a_reboot_and_the_fallback_ignores_it(boot):
    disable_ssh(boot(STATE + SSH))
    assert not boot(STATE + SSH).has_event("DaemonStarted", name="ssh")
    machine = boot(f"{STATE}{SSH}stop_signal = invalid\n")
    assert machine.has_event("DaemonStarted", name="ssh")
    with pytest.raises(subprocess.CalledProcessError):
        disable_ssh(machine)


@pytest.mark.slow
@pytest.mark.parametrize(("user", "name"), [("", "disabled"), ("uid = 7\ngid = 7", "disabled-7")])
def test_default_directory(boot, tmp_path, user, name):
    (tmp_path / "var").mkdir()
    text = f"[lowsuper]\n{user}\n{SSH}"
    # The test's own directory may be in memory.
    if proc.is_in_memory(str(tmp_path)):
        text += f"[lowsuper]\nstate-dir = /var/lib/lowsuper/{name}\n"
    disable_ssh(boot(text))
    assert list((tmp_path / "var/lib/lowsuper" / name).iterdir())
    assert not boot(text).has_event("DaemonStarted", name="ssh")


def test_default_directory_in_memory_is_refused(boot):
    machine = boot(SSH)
    with pytest.raises(subprocess.CalledProcessError):
        disable_ssh(machine)
    assert machine.run("ls", "/").split().count("var") == 0


def test_boot_goes_on_without_the_disk_of_the_state_directory(boot, tmp_path):
    smart = "[daemon:dhcp]\ncommand = sleep 1000\npidfile = /run/dhcp.pid\ndaemonize = true\n"
    read_only = "[machine]\nmount = none:/data:tmpfs:ro\n"
    (tmp_path / "etc/lowsuper/fallback.ini").unlink()
    machine = boot(read_only + STATE + SSH + smart)
    assert machine.has_event("DaemonStarted", name="ssh")
    pid = machine.pid_of("dhcp")
    with pytest.raises(subprocess.CalledProcessError):
        disable_ssh(machine)
    machine.run("mount", "-o", "remount,rw", "/data")
    for verb in ("reexec", "apply"):
        machine.run("env", f"{RUNTIME}=/run/test", *Machine.program, verb)
    disable_ssh(machine)
    assert [name.rpartition(".")[2] for name in machine.run("ls", "/data/state").split()] == [
        "disabled"
    ]
    assert machine.pid_of("dhcp") == pid
