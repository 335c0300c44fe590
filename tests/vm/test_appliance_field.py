"""The guide's appliance, with its common additions, from a blank disk to a factory reset."""

from __future__ import annotations

import re
import subprocess
import textwrap
from argparse import Namespace
from contextlib import contextmanager

import pytest
from built_appliances import build, call
from emulator import Machine, create_root_disks, ssh_command
from machine import on_demand
from qemu import MINIMAL, PROCESSOR

from tests.support.guides import DOCS
from tests.support.polling import retry

GUIDE = (DOCS / "appliance.rst").read_text()
LEASED, STATIC = "10.0.2.15", "10.0.2.50"
LOCAL = f"[machine]\nhostname = field\nlink = eth0,address={STATIC}/24,gateway=10.0.2.2\n"
BLOCK = 4096
LATER = 2_000_000_000  # a time that only the device knows


def find_block(text):
    """Return the guide's code block that contains a text."""
    blocks = re.findall(r"code-block:: \w+\n((?:\n|    .*\n)+)", GUIDE)
    (block,) = (textwrap.dedent(each) for each in blocks if text in each)
    return block


def build_appliance(directory):
    sections = ("sensor", "mdev", "save-time", "reset")
    main, *additions = (find_block(f"[daemon:{name}]") for name in sections)
    main = main.replace("requires = mount:/data", "requires = mount:/data reset")
    (directory / "rules").write_text(find_block("ttyUSB0").replace("ttyUSB0", "ttyS1"))
    (directory / "sensor.c").write_text(find_block("int main"))
    call("gcc", "-DVERSION=1", "-o", directory / "sensor", directory / "sensor.c")
    files = (f"--add={directory}/sensor:/usr/bin/sensor", f"--add={directory}/rules:/etc/mdev.conf")
    build(directory, main.replace("SETTLE=5", "SETTLE=1") + "".join(additions), "--roots", *files)
    # Sending a whole root takes longer than all the boots, so root B lacks only its superblock.
    create_root_disks(directory)
    image = (directory / "root").read_bytes()
    (directory / "update").write_bytes(image[:BLOCK])
    (directory / "root.b").write_bytes(bytes(BLOCK) + image[BLOCK:])


@contextmanager
def power_on(directory, kernel, address):
    """Boot, and yield a function that runs a script over SSH. Cut the power at the end."""
    # The same kernel, which need not decompress itself, and a clock that has no battery.
    qemu = ["-cpu", PROCESSOR, "-kernel", str(kernel), "-rtc", "base=2000-01-01"]
    options = Namespace(accel="tcg", memory=256, port=[], data=None, append=MINIMAL, qemu=qemu)
    machine = Machine(directory, options, is_quiet=True)

    def run(script, stdin=subprocess.DEVNULL):
        command = ssh_command(directory, [f"set -ex\n{script}"])
        return subprocess.run(command, stdin=stdin, stdout=subprocess.PIPE, text=True, check=True)

    try:
        forward = f"tcp:127.0.0.1:{machine.port}"
        for line in (f"hostfwd_remove {forward}", f"hostfwd_add {forward}-{address}:22"):
            machine.command("human-monitor-command", **{"command-line": line})
        (directory / "ssh_config").write_text(f"Port {machine.port}\n")
        machine.wait_ssh()
        yield run
    finally:
        machine.kill()
        print(machine.console.read_text(errors="replace"))  # noqa: T201


@pytest.mark.slow
def test_blank_disk_changed_address_update_power_cut_and_factory_reset(images, tmp_path):
    build_appliance(tmp_path)
    with (tmp_path / "data").open("wb") as disk:
        disk.truncate(32 << 20)

    with (
        power_on(tmp_path, images.kernel, LEASED) as run,
        (tmp_path / "update").open("rb") as update,
    ):
        script = f"""
        update-root install -
        grep ' /data ext4 rw' /proc/mounts
        grep 'sensor version 1' /data/log
        mkdir /data/saved
        printf '{LOCAL}' >/data/local.ini
        lowsuper apply
        ip address | grep {LEASED}
        sync
        """
        run(script, update)

    with power_on(tmp_path, images.kernel, STATIC) as run:
        run(f"""
        test "$(hostname)" = field
        ip address | grep {LEASED} && exit 1
        lowsuper wait update modem --timeout 200
        update-root status | grep 'in use: b; good: b'
        echo remove >/sys/class/tty/ttyS1/uevent
        lowsuper wait modem --stopped --timeout 200

        # A mount point makes the reset stop halfway.
        mount -o bind /data/local.ini /data/local.ini
        touch /data/reset
        lowsuper restart --no-block reset
        while [ -e /data/saved ]; do sleep 0.2; done
        sync
        date -s @{LATER}
        lowsuper start save-time
        """)

    # The address is leased again only after the reset has been completed, and has rebooted.
    with power_on(tmp_path, images.kernel, LEASED) as run:
        run(f"""
        lowsuper wait sensor --timeout 200
        test "$(echo $(hostname) $(ls /data))" = 'sensor log seed'
        test "$(date +%s)" -ge {LATER}
        """)


@on_demand
def test_repair_of_the_disk_and_factory_reset_in_a_trial_boot(images, tmp_path):
    build_appliance(tmp_path)
    files = tmp_path / "files"
    files.mkdir()
    (files / "local.ini").write_text(LOCAL)
    (files / "orphan").write_text("e2fsck -p refuses to reconnect this file")
    (files / "reset").touch()
    call("mke2fs", "-q", "-t", "ext4", "-d", files, tmp_path / "data", "32M")
    for request in ("unlink orphan", "ssv state 0"):
        call("debugfs", "-w", "-R", request, tmp_path / "data")

    with (
        power_on(tmp_path, images.kernel, STATIC) as run,
        (tmp_path / "update").open("rb") as update,
    ):
        run("lowsuper status | grep 'mount:/data.*damaged'; update-root install -", update)
        run("set +e" + find_block("e2fsck -fy").replace("reboot", "sync"))

    # The address is leased only after local.ini has been erased, and the device has rebooted.
    with power_on(tmp_path, images.kernel, LEASED) as run:
        script = """
        update-root status | grep 'in use: b; good: b'
        test "$(echo $(ls /data))" = 'log seed'
        """
        # The reset's last reboot can close the connection.
        retry(lambda: run(script), subprocess.CalledProcessError, timeout=300)
