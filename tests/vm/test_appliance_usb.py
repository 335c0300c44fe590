"""The appliance recipes for USB, .env files and pip work as they are printed.

QEMU's usb-serial and usb-storage are the devices. The first run downloads the full kernel.
"""

from __future__ import annotations

import os
import re
import select
import shlex
import socket
import struct
import sys
from contextlib import contextmanager

import pytest
from built_appliances import build, call
from emulator import create_data_disk, ssh_command
from guide_appliance import GUIDE, find_block, start_machine
from image import find_kernel, unpack_kernel
from machine import on_demand

from tests.support.guides import DOCS

pytestmark = on_demand

TIMEOUT = 600  # seconds for a step in the guest
SECTOR = 512
PARTITION_START = 2048  # sectors
VOLUME_SIZE = 40 << 20  # BusyBox creates only FAT32, which needs 33 MB
FAT32_STATE = 0x41  # the byte of the boot sector that is 1 until the volume is unmounted

ADAPTER = "A50285BI"  # the guide's serial number
APPLICATION = """
[daemon:web]
command = python3 -m flask --app /srv/web.py run
ready = tcp:5000
start_timeout = 600
start = manual
"""
WEB = """
import os, flask
app = flask.Flask("web")
app.get("/")(lambda: os.environ["STATION"] + " " + os.environ["UNIT"])
"""


class Device:
    """A running appliance with a USB controller."""

    def __init__(self, directory, machine):
        self._directory = directory
        self._machine = machine

    def run(self, script):
        """Run a script over SSH; return its output."""
        command = f"timeout {TIMEOUT} sh -exc {shlex.quote(script)}"
        return call(*ssh_command(self._directory, [command]))

    def wait(self, condition):
        self.run(f"until {condition}; do sleep 1; done 2>/dev/null")

    def plug_adapter(self, name, serial):
        """Return the other end of a new serial adapter."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
            self._monitor(f"chardev-add socket,id={name},host=127.0.0.1,port={port}")
            self._monitor(f"device_add usb-serial,id={name},chardev={name},serial={serial}")
            return listener.accept()[0]

    @contextmanager
    def plug_stick(self, path, *, is_worn=False):
        disk = f"disk-{path.name}"
        file = {"driver": "file", "filename": str(path)}
        if is_worn:
            errors = [{"event": "write_aio", "iotype": "write"}]
            file = {"driver": "blkdebug", "image": file, "inject-error": errors}
        self._machine.command("blockdev-add", driver="raw", file=file, **{"node-name": disk})
        self._monitor(f"device_add usb-storage,id={path.name},drive={disk}")
        yield
        self.unplug(path.name)
        self.wait("[ ! -L /dev/stick ] && lowsuper is-healthy")

    def plug_empty_reader(self, name):
        self._monitor(f"device_add usb-bot,id={name}")
        self._machine.command(
            "human-monitor-command", **{"command-line": f"drive_add 0 if=none,id=no-{name}"}
        )
        self._monitor(f"device_add scsi-hd,bus={name}.0,drive=no-{name},removable=on")
        self._monitor(f"qom-set {name} attached true")

    def unplug(self, name):
        self._monitor(f"device_del {name}")

    def _monitor(self, line):
        assert not self._machine.command("human-monitor-command", **{"command-line": line})


def run_recipe(text, directory, then=""):
    """Run the guide's commands that contain a text; return the output."""
    checkout = directory / "checkout"  # the virtual environment may be elsewhere
    if not checkout.exists():
        checkout.mkdir()
        (checkout / ".venv").symlink_to(sys.prefix)
        (checkout / "vagrant").symlink_to(DOCS.parent / "vagrant")
    script = f'cd "$1"; LOWSUPER=$1/checkout\n{find_block(text)}\n{then}'
    return call("sh", "-ec", script, "sh", directory)


def build_device(directory, modem_rules, *additions, application=""):
    """Build the guide's system with its recipes for USB. LOWSUPER_VM_KERNEL must be set."""
    sections = ("[daemon:sensor]", "dotenv =", "xhci_pci", "[daemon:mdev]", "[daemon:export]")
    config = "".join(map(find_block, sections)) + application
    *rules, last = modem_rules.strip().splitlines()
    (directory / "mdev.conf").write_text(
        "\n".join((*rules, find_block("start --no-block export"), last, ""))
    )
    (directory / "sensor.c").write_text(find_block("int main"))
    call("gcc", "-DVERSION=1", "-o", directory / "sensor", directory / "sensor.c")
    files = ("sensor:/usr/bin/sensor", "mdev.conf:/etc/mdev.conf", *additions)
    build(directory, config, "--roots", *(f"--add={directory}/{each}" for each in files))
    create_data_disk(directory / "data")
    (directory / "vmlinux").write_bytes(unpack_kernel(find_kernel()[0]))


@contextmanager
def power_on(directory, *qemu):
    with start_machine(directory, directory / "vmlinux", "-device", "qemu-xhci", *qemu) as machine:
        (directory / "ssh_config").write_text(f"Port {machine.port}\n")
        machine.wait_ssh()
        device = Device(directory, machine)
        try:
            device.run(f"lowsuper wait mdev update --timeout {TIMEOUT}")
            yield device
        finally:
            sys.stdout.write(device.run("lowsuper status || true; cat /data/log"))


def format_table(entries):
    """Return the sectors before the partitions."""
    table = (bytes(446) + entries).ljust(510, b"\0") + b"\x55\xaa"
    return table.ljust(PARTITION_START * SECTOR, b"\0")


def create_stick(path, *, has_partition):
    with path.open("wb") as file:
        file.truncate(VOLUME_SIZE)
    call("busybox", "mkdosfs", path)
    if has_partition:
        entry = struct.pack("<4xB3xII", 0x0C, PARTITION_START, VOLUME_SIZE // SECTOR)
        path.write_bytes(format_table(entry) + path.read_bytes())
    return path


def create_stick_with_efi_partition(path):
    """Return a stick whose first partition is smaller than the second, and lies behind it."""
    volume = create_stick(path, has_partition=False).read_bytes()
    size = VOLUME_SIZE // SECTOR
    entries = struct.pack("<4xB3xII", 0xEF, PARTITION_START + size + 1, size)
    entries += struct.pack("<4xB3xII", 0x0C, PARTITION_START, size + 1)
    path.write_bytes(format_table(entries) + volume + bytes(SECTOR) + volume)
    return path


def check_export(stick, text, *, has_partition):
    volume = stick.read_bytes()[PARTITION_START * SECTOR if has_partition else 0 :]
    assert text.encode() in volume[:VOLUME_SIZE]
    assert volume[FAT32_STATE] == 0


def check_reading(device, adapter, text):
    """Check that the modem's daemon runs, and gets a line from an adapter."""
    device.wait("ls -l /proc/$(pidof dd)/fd | grep /dev/$(readlink /dev/modem)$")
    adapter.sendall(f"{text}\n".encode())
    device.wait(f"grep {text} /data/log")
    assert not select.select([adapter], [], [], 1)[0], "the instrument gets an echo"


@pytest.fixture(autouse=True)
def _full_kernel(images, tmp_path, monkeypatch):
    output = run_recipe("LOWSUPER_VM_KERNEL", tmp_path, "printenv LOWSUPER_VM_KERNEL")
    monkeypatch.setenv("LOWSUPER_VM_KERNEL", os.path.realpath(output.splitlines()[-1]))


def test_replugged_adapter_and_sticks_in_turn(tmp_path):
    build_device(tmp_path, find_block("ttyUSB"))
    with power_on(tmp_path) as device:
        device.wait("lowsuper is-healthy")
        with device.plug_adapter("first", ADAPTER) as adapter:
            check_reading(device, adapter, "before-the-fault")
            # The daemon may close the port before the adapter returns, but this process does not.
            # It may first run after the login has ended, when a trace would cause SIGPIPE.
            device.run("set +x; exec 3</dev/modem; setsid sleep 9999 >/dev/null 2>&1 &")
            device.unplug("first")
        with device.plug_adapter("second", ADAPTER) as adapter:
            device.wait("readlink /dev/modem | grep ttyUSB1")
            check_reading(device, adapter, "after-the-fault")
            device.unplug("second")
        device.run(f"lowsuper wait modem --stopped --timeout {TIMEOUT}; lowsuper is-healthy")
        device.run("! grep 'Permission denied' /data/log")  # the daemon starts after chown

        with (blank := tmp_path / "blank").open("wb") as file:
            file.truncate(VOLUME_SIZE)
        with device.plug_stick(blank):
            device.wait("lowsuper status export | grep -E '^export +failed'")
        for name, has_partition in (("partitioned", True), ("whole", False)):
            stick = create_stick(tmp_path / name, has_partition=has_partition)
            device.run(f"echo for-{name} >>/data/log")
            with device.plug_stick(stick):
                device.wait("[ -L /dev/stick ] && lowsuper status export | grep done")
                check_export(stick, f"for-{name}", has_partition=has_partition)
                device.run("! grep /run/stick /proc/mounts")


def test_empty_reader_efi_partition_and_failing_sticks(tmp_path):
    # This holds an export between its mount and its command.
    pause = "[daemon:export]\npre_start = ls /run/stick; while [ -e /run/hold ]; do sleep 1; done\n"
    build_device(tmp_path, find_block("ttyUSB"), application=pause)
    with power_on(tmp_path) as device:
        device.plug_empty_reader("reader")
        device.wait("[ -e /dev/sda ]")
        device.run("sleep 5; [ ! -L /dev/stick ]; lowsuper is-healthy")

        stick = create_stick_with_efi_partition(tmp_path / "mac")
        with device.plug_stick(stick):
            device.wait("lowsuper status export | grep done")
            check_export(stick, "sensor version 1", has_partition=True)
        device.wait("lowsuper status export | grep stopped")  # not done, for the next stick

        with device.plug_stick(create_stick(tmp_path / "worn", has_partition=True), is_worn=True):
            device.wait("lowsuper status export | grep -E '^export +(done|failed)'")
            device.run("lowsuper is-failed export")

        # The command runs before mdev has handled the removal.
        device.run("touch /run/hold")
        with device.plug_stick(create_stick(tmp_path / "pulled", has_partition=True)):
            device.wait("grep /run/stick /proc/mounts && pidof sleep")
            device.run("kill -STOP $(pidof mdev); echo 1 >/sys/block/sdb/device/delete")
            device.run("rm /run/hold")
            device.wait("lowsuper status export | grep -E '^export +(done|failed)'")
            device.run("lowsuper is-failed export; kill -CONT $(pidof mdev)")


def test_devices_at_boot_serial_number_settings_and_flask(tmp_path):
    run_recipe("install --target", tmp_path)
    (tmp_path / ".env").write_text("STATION=developer\nUNIT=developer\n")
    (tmp_path / "defaults.env").write_text("STATION=unnamed\nUNIT=kelvin\n")
    (selection,) = re.findall(rf"grep -qx {ADAPTER} .*", GUIDE)
    rules = find_block("ttyUSB").replace("@", f"@{selection} ")
    additions = re.findall(r"``--add ((?:deps|defaults\.env):\S+)``", GUIDE)
    (tmp_path / "web.py").write_text(WEB)
    build_device(tmp_path, rules, *additions, "web.py:/srv/web.py", application=APPLICATION)
    stick = create_stick(tmp_path / "stick", has_partition=True)
    drive = ("-drive", f"file={stick},if=none,format=raw,id=stick")

    with power_on(tmp_path, *drive, "-device", "usb-storage,drive=stick") as device:
        device.wait("lowsuper status export | grep done")
        check_export(stick, "sensor version 1", has_partition=True)

        with device.plug_adapter("own", ADAPTER) as own, device.plug_adapter("other", "B1"):
            device.wait("stat -c %U /dev/ttyUSB1 | grep nobody")
            device.unplug("other")
            device.wait("[ ! -e /dev/ttyUSB1 ]")
            check_reading(device, own, "from-its-own-adapter")

        script = """
        before=$(pidof mdev)
        echo STATION=north >/data/device.env
        lowsuper apply
        test "$(pidof mdev)" = "$before"
        lowsuper start web
        wget -qO- http://127.0.0.1:5000/
        """
        assert device.run(script).endswith("north kelvin")
