"""The mkfs key of `lowsuper boot`, on loop devices."""

from __future__ import annotations

import itertools
import os
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.hosts.machines import Machine, ctl, states
from tests.support.masters import RUNTIME, need, needs_root

pytestmark = needs_root

SIZE = 4 << 20
APP = "[daemon:app]\ncommand = sleep 1000\nrequires = mount:/data\n"


def losetup(*arguments):
    """Run losetup with the kernel's /dev, since that of a container may lack loop devices."""
    script = '[ -e /dev/loop-control ] || mount -t devtmpfs dev /dev; exec losetup "$@"'
    command = ("unshare", "--mount", "sh", "-c", script, "sh", *arguments)
    return subprocess.check_output(command, text=True).strip()


@pytest.fixture
def attach(tmp_path):
    """Return a function that attaches a loop device to a file, by default a new, blank one."""
    need(os.path.exists("/sys/class/misc/loop-control"), "loop devices")
    devices, numbers = [], itertools.count()

    def create(file=None, size=SIZE):
        if file is None:
            (file := tmp_path / f"disk{next(numbers)}").touch()
            os.truncate(file, size)
        devices.append(losetup("--find", "--show", file))
        return devices[-1]

    yield create
    for device in reversed(devices):
        losetup("--detach", device)


@pytest.fixture
def start(tmp_path, attach):
    machines = []
    (tmp_path / "etc/lowsuper").mkdir(parents=True)

    def begin(*settings, command_line=""):
        if machines:
            machines.pop().end()
        text = "\n".join(("[machine]", *settings, APP))
        (tmp_path / "etc/lowsuper/init.ini").write_text(text)
        env = {RUNTIME: "/run/test", "TEST_COMMAND_LINE": command_line}
        machines.append(Machine(tmp_path, env=env))
        return machines[-1].wait_ready()

    yield begin
    for machine in machines:
        machine.end()


def describe(disk, before=":"):
    return (
        f"mount = {disk}:/data:ext4",
        f"fsck = sh -c 'e2fsck -p {disk}; echo fsck $? >>/run/steps'",
        f"mkfs = {disk} sh -c '{before}; mkfs.ext4 -q {disk}; echo mkfs $? >>/run/steps'",
    )


def test_disk_is_formatted_only_at_the_first_boot(attach, start):
    settings = describe(attach())
    machine = start(*settings)
    assert machine.run("cat", "/run/steps") == "mkfs 0\nfsck 0\n"
    machine.run("touch", "/data/kept")
    machine = start(*settings)
    assert machine.run("cat", "/run/steps", "/data/kept") == "fsck 0\n"


@pytest.mark.slow
def test_late_disk_is_checked_and_mounted_after_it_is_formatted(attach, start, tmp_path):
    disk = attach(size=0)
    machine = start(*describe(disk, "until [ -e /run/go ]; do sleep 0.1; done"))
    machine.run("rm", "/run/steps")
    os.truncate(tmp_path / "disk0", SIZE)
    losetup("--set-capacity", disk)
    machine.wait_event("DeviceStateChanged", device="mount:/data", state="pending")
    ctl(machine, "reexec")
    assert states(machine) == {"app": "waiting", "mount:/data": "pending"}
    machine.run("touch", "/run/go")
    machine.wait_started("app")
    assert machine.run("cat", "/run/steps") == "mkfs 0\nfsck 0\n"


def list_formatted(start, disks, *settings, **keywords):
    keys = (f"mkfs = {disk} sh -c 'echo {disk} >>/run/formatted'" for disk in disks)
    machine = start(*settings, *keys, **keywords)
    return machine, machine.run("sh", "-c", "touch /run/formatted; cat /run/formatted").split()


def test_devices_in_use_and_those_of_the_roots_are_not_formatted(attach, start, tmp_path):
    *disks, free = record, a, b, claimed, backing, _ = [attach() for _ in range(6)]
    trigger, upper = attach(), tmp_path / "etc/upper"
    upper.touch()
    number = Path(f"/sys/block/{Path(claimed).name}/dev").read_text().split(":")
    os.mknod(tmp_path / "node", stat.S_IFBLK | 0o600, os.makedev(*map(int, number)))
    fd = os.open(tmp_path / "node", os.O_RDONLY | os.O_EXCL)
    try:
        machine, formatted = list_formatted(
            start,
            (*disks, "/dev/null", free),
            f"mkfs = {trigger} sh -c 'losetup --find --show {backing} >>/etc/upper'",
            f"mount = {claimed}:/data:ext4",
            command_line=f"-- --roots={record},{a},{b}",
        )
    finally:
        os.close(fd)
        for device in upper.read_text().split():
            losetup("--detach", device)
    assert formatted == [free]
    assert f"{claimed} is in use" in ctl(machine, "why", "mount:/data")


def test_nothing_is_formatted_if_the_roots_may_have_changed_their_names(attach, start):
    line = f"-- --roots={attach()},{attach()},/dev/absent"
    assert list_formatted(start, [attach()], command_line=line)[1] == []


def test_disk_that_stays_blank_is_reported(attach, start):
    disk = attach()
    machine, _ = list_formatted(start, [disk])
    assert f"{disk} is still blank" in machine.text


def test_command_that_names_another_disk_with_data_does_not_run(attach, start, tmp_path):
    (tmp_path / "used").write_bytes(b"data".ljust(SIZE, b"\0"))
    used, blank = attach(tmp_path / "used"), attach()
    machine = start(f"mkfs = {blank} mkfs.ext4 -qF {used}", f"mount = {blank}:/data:ext4")
    assert machine.run("head", "-c4", used) == "data"
    assert used in ctl(machine, "why", "mount:/data")
    machine = start(f"mkfs = {blank} dd if={used} of={blank} conv=fsync")
    assert machine.run("head", "-c4", blank) == "data"
