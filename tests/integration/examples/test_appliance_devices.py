"""The appliance recipes for USB and power, with BusyBox and stand-ins.

test_appliance_usb.py and test_debian_root.py in tests/vm run them in QEMU, but only on demand.
"""

from __future__ import annotations

import os
import re
import select
import shlex
import subprocess

import pytest

from tests.support.guides import DOCS
from tests.support.masters import find_program

GUIDE = (DOCS / "appliance-recipes.rst").read_text()


def read_key(daemon, key):
    return re.search(rf"\[daemon:{daemon}]\n(?:.+\n)*? +{key} = (.*)", GUIDE)[1]


def run_script(script, root, *prefix):
    """Run a script in BusyBox's shell, with its absolute paths moved below a directory."""
    script = re.sub(r" (?=/(dev|sys|run|data)/)", f" {root}", script)
    command = [*prefix, "busybox", "sh", "-c", script]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, cwd=root, check=False)


def test_export_fails_if_the_data_does_not_reach_the_stick(tmp_path):
    # After a failed export, the device is unhealthy until the stick is removed.
    for name in ("data", "run/stick"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "data/log").write_text("12.5 kg\n")
    # As with a worn stick, writes to the cache succeed, and sync(2) reports nothing.
    faults = "--inject=fsync,fdatasync,syncfs:error=EIO", "--inject=sync:retval=0"
    strace = find_program("strace"), "-fo", "trace", *faults
    assert run_script(read_key("export", "command"), tmp_path, *strace).returncode == 1
    assert (tmp_path / "run/stick/sensor.log").read_text() == "12.5 kg\n"
    assert run_script(read_key("export", "command"), tmp_path).returncode == 0


@pytest.mark.parametrize(
    ("bus", "sizes", "exports"),
    [
        ("usb2", {"sda": 0}, []),
        ("usb2", {"sda": 2000}, ["sda"]),
        ("usb2", {"sda": 2000, "sda1": 1900}, ["sda1"]),
        ("usb2", {"sda": 2000, "sda1": 400, "sda2": 1500, "sda3": 9}, ["sda2"]),
        ("usb2", {"sda": 2000, "sda1": 900, "sda2": 900}, ["sda2"]),
        ("usb2", {"sda": 0, "sdb": 2000, "sdb1": 1900, "sdc": 0}, ["sdb1"]),
        ("ata1", {"sda": 2000, "sda1": 1900}, []),
    ],
    ids=["empty reader", "whole", "partition", "efi", "equal", "one card", "internal"],
)
def test_insertion_exports_to_the_largest_partition(tmp_path, bus, sizes, exports):
    for name in ("dev", "sys/class/block"):
        (tmp_path / name).mkdir(parents=True)
    for name, size in sizes.items():
        (tmp_path / "sys" / bus / name).mkdir(parents=True)
        (tmp_path / "sys" / bus / name / "size").write_text(f"{size}\n")
        (tmp_path / "sys/class/block" / name).symlink_to(f"../../{bus}/{name}")
        (tmp_path / "dev" / name).touch()
    # The recipe uses mdev, because `mount` in [machine] would mount only the first stick. A disk
    # without partitions is used whole.
    pattern, command = re.search(r"-(sd\S+) .* @(.*export)", GUIDE).groups()
    script = "cd dev; lowsuper() { readlink /dev/stick; }\n"
    script += "".join(f"(MDEV={x}; {command})\n" for x in sizes if re.fullmatch(pattern, x))
    assert run_script(script, tmp_path).stdout.split() == exports


def test_serial_port_does_not_echo(tmp_path):
    first, second = os.openpty()
    with open(first, "r+b", buffering=0) as instrument, open(second, "rb", buffering=0) as port:
        (tmp_path / "dev").mkdir()
        (tmp_path / "dev/modem").symlink_to(os.ttyname(second))
        assert run_script(read_key("modem", "pre_start"), tmp_path).returncode == 0
        instrument.write(b"12.5 kg\n")
        assert port.readline() == b"12.5 kg\n"
        assert not select.select([instrument], [], [], 0.1)[0]


def run_power_script(directory, line):
    """Run power.sh under a name. Its lowsuper only prints the arguments."""
    name, *arguments = shlex.split(line)
    (directory / name).symlink_to(DOCS.parent / "lowsuper/examples/power.sh")
    (directory / "lowsuper").write_text('#!/bin/sh\necho "$@"\n')
    (directory / "lowsuper").chmod(0o755)
    command = ["/bin/sh", directory / name, *arguments]
    env = {"PATH": str(directory)}
    return subprocess.run(command, env=env, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("line", "action"),
    [
        ("shutdown -h now", "poweroff"),
        ("shutdown now", "poweroff"),
        ("shutdown -P +0", "poweroff"),
        ("shutdown now -r", "reboot"),
        ("shutdown -r 0 'Reboot initiated by Ansible'", "reboot"),
        ("shutdown -H -h now", "halt"),
        ("halt", "halt"),
        ("halt -fp", "poweroff"),
        ("halt --poweroff", "poweroff"),
        ("poweroff --force", "poweroff"),
        ("reboot -d -f -i", "reboot"),
        ("reboot now", "reboot"),
    ],
)
def test_power_script_requests_the_action(tmp_path, line, action):
    done = run_power_script(tmp_path, line)
    assert (done.returncode, done.stdout) == (0, f"{action}\n"), done.stderr


@pytest.mark.parametrize(
    "line",
    [
        *("shutdown", "shutdown -r", "shutdown -h +5", "shutdown -r 23:00 now", "shutdown -c"),
        *("shutdown -k now", "reboot -w", "halt -fw", "poweroff --help", "reboot --when=+5m"),
        "power.sh",
    ],
)
def test_power_script_refuses_anything_but_an_immediate_shutdown(tmp_path, line):
    done = run_power_script(tmp_path, line)
    assert (done.returncode, done.stdout) == (2, "")
    assert len(done.stderr.splitlines()) == 1
