"""Late, slow and damaged devices in `lowsuper boot`. test_appliance_running.py has real disks."""

from __future__ import annotations

import json
import os
from subprocess import CalledProcessError

import pytest

from lowsuper.init.channel import ALIVE
from tests.support.hosts.machines import Machine, RestartingMachine, ctl, states
from tests.support.masters import RUNTIME, needs_root

pytestmark = needs_root

DAEMONS = "[daemon:ssh]\ncommand = sleep 1000\n[daemon:app]\ncommand = sleep 1000\n"


class LoggingMachine(Machine):
    """A machine whose log goes to a file, so that the test cannot wait for its events."""


@pytest.fixture
def start(tmp_path):
    """Boot a machine whose mount(8) provides a tmpfs for every fstab entry."""
    machines = []
    (tmp_path / "etc/lowsuper").mkdir(parents=True)
    (tmp_path / "etc/fstab").write_text("LABEL=lowsuper-test /data ext4 rw\n")
    for name, script in (
        ("mount", '/bin/mount -t tmpfs -o "$4" disk "$6"'),
        ("findfs", "exit 127"),
    ):
        (tmp_path / "etc" / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "etc" / name).chmod(0o755)

    def begin(settings, keys="", machine_type=Machine):
        (tmp_path / "etc/lowsuper/init.ini").write_text(f"[machine]\n{settings}\n{DAEMONS}{keys}\n")
        env = {"PATH": f"/etc:{os.environ['PATH']}", RUNTIME: "/run/test"}
        machines.append(machine_type(tmp_path, env=env))
        return machines[-1].wait_ready() if machine_type is Machine else machines[-1]

    yield begin
    for machine in machines:
        machine.end()


def is_writable(machine):
    return machine.run("sh", "-c", "touch /data/file 2>/dev/null; echo $?") == "0\n"


def test_failed_mount_is_reported_and_refuses_writes(start):
    machine = start("mount = none:/data:nosuchfs\nmount = none:/data/tmp:tmpfs")
    devices = json.loads(ctl(machine, "why", "--json"))["devices"]
    assert [each["state"] for each in devices] == ["failed", "missing"]
    assert "mount:/data" in ctl(machine, "why")
    assert "mount:/data" in ctl(machine, "status")
    assert not is_writable(machine)
    machine.run("mount", "-t", "tmpfs", "none", "/data")
    machine.wait_event("DeviceStateChanged", device="mount:/data/tmp", state="mounted")
    assert is_writable(machine)


@pytest.mark.slow
def test_reload_accepts_the_log_file_that_was_unavailable_at_boot(start, tmp_path):
    log = "[lowsuper]\nlogto = /data/log\nlog-maxsize = 1000000"
    machine = start("mount = /dev/absent:/data:ext4", log, LoggingMachine)
    machine.receive(ALIVE)
    ctl(machine, "reload")
    config = tmp_path / "etc/lowsuper/init.ini"
    config.write_text(config.read_text().replace("/data/log", "/typo/log"))
    with pytest.raises(CalledProcessError):
        ctl(machine, "reload")


@pytest.mark.slow
@pytest.mark.parametrize("key", ["requires", "wants", "after"])
def test_slow_check_continues_in_the_background_across_a_reexec(start, key):
    fsck = "fsck = sh -c 'echo >>/run/checks; until [ -e /run/go ]; do sleep 0.1; done'"
    machine = start(f"{fsck}\nfstab = true\ndisk_timeout = 1s", f"{key} = mount:/data")
    ctl(machine, "reexec")
    assert states(machine) == {"ssh": "running", "app": "waiting", "mount:/data": "pending"}
    machine.run("touch", "/run/go")
    machine.wait_started("app")
    assert is_writable(machine)
    assert machine.run("cat", "/run/checks") == "\n"


@pytest.mark.slow_matrix
@pytest.mark.parametrize(("mode", "app"), [("read-only", "waiting"), ("read-write", "running")])
def test_damaged_fstab_entry(start, mode, app):
    settings = f"fsck = sh -c 'exit 4'\nfstab = true\non_fsck_error = {mode}"
    machine = start(settings, "requires = mount:/data")
    assert states(machine) == {"ssh": "running", "app": app, "mount:/data": "damaged"}
    assert is_writable(machine) == (mode == "read-write")
    machine.run("/bin/busybox", "mount", "-o", "remount,rw", "/data")
    ctl(machine, "wait", "app")


@pytest.mark.slow
def test_master_that_cannot_start_without_a_slow_disk_waits_for_it(start):
    fsck = "fsck = sh -c 'until [ -e /run/go ]; do sleep 0.1; done'"
    hook = "[lowsuper]\nexec-as-root = grep -q ' /data ' /proc/mounts"
    machine = start(f"{fsck}\nfstab = true\ndisk_timeout = 1s", hook, RestartingMachine)
    machine.wait_line("failed to start; waiting")
    machine.run("touch", "/run/go")
    machine.wait_started("app")


def test_failed_link_key_is_not_hidden_by_the_next(start):
    failing = "sysctl = net.ipv6.conf.default.disable_ipv6=1\nlink = eth0,address=fd00::1/64"
    machine = start(f"{failing}\nlink = eth0,address=10.1.3.3/24")
    machine.run("ip", "link", "add", "eth0", "type", "veth")
    machine.wait_event("DeviceStateChanged", device="link:eth0", state="failed")


def test_share_is_mounted_when_the_network_arrives(start, tmp_path):
    (tmp_path / "etc/fstab").write_text("server:/export /data nfs _netdev\n")
    script = 'ip route | grep -q 10.1.2 && /bin/mount -t tmpfs share "$6"'
    (tmp_path / "etc/mount").write_text(f"#!/bin/sh\n{script}\n")
    machine = start("fstab = true", "requires = mount:/data")
    assert states(machine)["mount:/data"] == "failed"
    machine.run("sh", "-ec", "ip link add eth0 type veth; ip link set eth0 up")
    machine.run("ip", "address", "add", "10.1.2.3/24", "dev", "eth0")
    machine.wait_started("app")


def test_host_name_of_nul_bytes_does_not_end_the_boot(start, tmp_path):
    (tmp_path / "etc/hostname").write_bytes(bytes(8))
    ctl(start("rtc = false"), "is-active", "ssh")


def test_link_is_configured_each_time_it_appears(start):
    machine = start("link = eth0,address=10.1.2.3/24,gateway=10.1.2.1", "requires = link:eth0")
    for _ in range(2):
        machine.run("ip", "link", "add", "eth0", "type", "veth")
        machine.wait_started("app")
        assert "default via 10.1.2.1" in machine.run("ip", "route")
        machine.run("ip", "link", "delete", "eth0")
        ctl(machine, "wait", "--stopped", "app")


@pytest.mark.slow
def test_check_of_a_data_disk_cannot_cause_a_reboot_loop(start):
    machine = start("fsck = sh -c 'exit 2' /dev/absent\nmount = /dev/absent:/data:xfs")
    assert states(machine)["ssh"] == "running"


def test_fifo_beside_the_random_seed_does_not_block_the_boot(start, tmp_path):
    os.mkfifo(tmp_path / "etc/seed.part")
    machine = start("random_seed = /etc/seed\ndisk_timeout = 1s")
    ctl(machine, "is-active", "ssh")


@pytest.mark.slow
@pytest.mark.parametrize("text", ["", "; A comm", "[machine]\nlink = lo,dhcp\n[lowsuper]\n"])
def test_configuration_without_daemons_triggers_the_fallback(tmp_path, text):
    (directory := tmp_path / "etc/lowsuper").mkdir(parents=True)
    (directory / "init.ini").write_text(text)
    (directory / "fallback.ini").write_text(DAEMONS)
    machine = RestartingMachine(tmp_path, env={RUNTIME: "/run/test"})
    try:
        machine.wait_started("ssh")
        ctl(machine, "wait", "ssh")
        assert machine.run("cat", "/run/lowsuper/degraded").count("init.ini") >= 2
        for subcommand in ("status", "why"):
            assert "/run/lowsuper/degraded" in ctl(machine, subcommand)
    finally:
        machine.end()


def test_directories_exist_before_a_late_mount_is_available(start):
    fsck = "fsck = sh -c 'until [ -e /run/go ]; do sleep 0.1; done'"
    directories = "directory = /data/log/app 750 4321 4322\ndirectory = /run/app"
    keys = "requires = mount:/data\nlog = /data/log/app/output\nrestart = never"
    machine = start(f"{fsck}\nfstab = true\ndisk_timeout = 1s\n{directories}", keys)
    assert machine.run("ls", "/data") == ""
    machine.run("touch", "/run/go")
    machine.wait_started("app")
    found = machine.run("stat", "-c", "%u:%g %F", "/data/log/app", "/run/app")
    assert found == "4321:4322 directory\n0:0 directory\n"
