"""Cut an appliance's power at random moments; it must return with SSH on a complete root.

LOWSUPER_CUTS sets the number of cuts (default: 100) and LOWSUPER_SEED the seed. A cut is a SIGKILL
for QEMU. It discards the guest's page cache, but does not tear sectors or reorder completed writes.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import subprocess
import sys
import time
from argparse import Namespace
from pathlib import Path

from appliance import EXAMPLE
from emulator import START_TIMEOUT_S, Machine, create_data_disk, ssh_command
from machine import on_demand
from qemu import PROCESSOR, QUICK
from target import HERE

pytestmark = on_demand

EXTRA = """
[machine]
mount = tmp:/etc/dropbear:tmpfs:mode=700
[daemon:update]
command = update-root confirm ssh
type = oneshot
env = UPDATE_SETTLE=0
[daemon:writer]
command = sh -c 'while sleep 0.1; do while [ -e /run/write ]; do seq 30000; sync; done; done'
"""
PHASES = ("boot", "logging", "update")


def build_versions(directory: Path, generator: random.Random) -> Path:
    """Build two roots with different layouts; return a disk that holds them as files 0 and 1."""
    (config := directory / "init.ini").write_text(EXAMPLE.read_text() + EXTRA)
    (versions := directory / "versions").mkdir()
    for version in (0, 1):
        (directory / "filler").write_bytes(generator.randbytes(50_000 << version))
        options = ("--roots", f"--output={directory}", f"--add={directory}/filler:/a", config)
        subprocess.run((sys.executable, HERE / "appliance.py", "build", *options), check=True)
        for suffix in ("", ".sha256"):
            shutil.copy(directory / f"root{suffix}", versions / f"{version}{suffix}")
    disk = directory / "versions.img"
    subprocess.run(("/sbin/mke2fs", "-qt", "ext4", "-d", versions, disk, "200M"), check=True)
    return disk


class Device:
    """An appliance whose disks persist across power cuts."""

    def __init__(self, directory: Path, versions: Path) -> None:
        self._directory = directory
        self._images = [(directory / "versions" / name).read_bytes() for name in "01"]
        qemu = ("-cpu", PROCESSOR, "-drive", f"file={versions},if=virtio,format=raw,readonly=on")
        self._options = Namespace(
            accel="tcg", memory=256, port=(), data=None, append=QUICK, qemu=qemu
        )
        create_data_disk(directory / "data")
        self.root = "a"
        self.power_on()

    def power_on(self) -> None:
        self._machine = Machine(self._directory, self._options, is_quiet=True)
        (self._directory / "ssh_config").write_text(f"Port {self._machine.port}\n")

    def cut_power(self) -> None:
        self._machine.kill()

    def run(self, script: str, *, cut_after: float | None = None) -> str:
        """Run a script that must succeed, unless the power is cut before it has finished."""
        command = ssh_command(self._directory, [script])
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        ) as client:
            with contextlib.suppress(subprocess.TimeoutExpired):
                client.wait(cut_after or START_TIMEOUT_S)
            status = client.returncode
            if cut_after:
                self.cut_power()
            client.kill()
            assert status == 0 or (cut_after and status is None), script
            return client.stdout.read()

    def read_version(self, root: str) -> int | None:
        """Return the version that a root disk matches byte for byte, if any."""
        with (self._directory / f"root.{root}").open("rb") as file:
            data = file.read(max(map(len, self._images)))
        return next((n for n, image in enumerate(self._images) if data.startswith(image)), None)

    def read_record(self) -> str:
        return (self._directory / "root.record").read_text().partition("\n")[0].strip("\0 ")

    def verify(self) -> None:
        """Log in, and check the active root and the data disk."""
        self._machine.wait_ssh()
        arguments = self.run("grep -q ' /data ext4 rw' /proc/mounts && cat /proc/1/cmdline")
        self.root = arguments.partition("--root=")[2][0]
        assert self.read_version(self.root) is not None

    def update(self, cut_after: float | None = None) -> None:
        """Install the version that the inactive root does not hold."""
        version = int(self.read_version("b" if self.root == "a" else "a") == 0)
        if self.read_record().endswith("tried"):
            self.run("lowsuper wait update --ready -q --timeout 300")
        script = f"mount -rt ext4 /dev/vde /var/tmp && update-root install /var/tmp/{version}"
        self.run(script, cut_after=cut_after)


def measure(action) -> float:
    start = time.monotonic()
    action()
    return time.monotonic() - start


def test_device_survives_power_cuts(images, tmp_path):
    generator = random.Random(int(os.environ.get("LOWSUPER_SEED", "0")))
    device = Device(tmp_path, build_versions(tmp_path, generator))
    try:
        boot_time = measure(device.verify)
        update_ratio = measure(device.update) / boot_time
        phase = "boot"  # the first cut interrupts the trial of that update
        for number in range(1, int(os.environ.get("LOWSUPER_CUTS", "100")) + 1):
            # Scale by the latest boot to follow the host's load. Some cuts come just after the end.
            delay = generator.uniform(0.01, 1.2) * boot_time
            if phase == "update":
                device.update(cut_after=delay * update_ratio)
            elif phase == "logging":
                device.run("touch /run/write")
                time.sleep(delay / 3)
            else:
                if number > 1 and generator.random() < 0.25:
                    device.update()
                device.cut_power()
                device.power_on()
                time.sleep(delay)
            device.cut_power()
            record = device.read_record()
            is_partial = None in map(device.read_version, "ab")
            device.power_on()
            boot_time = measure(device.verify)
            sys.stdout.write(f"cut {number}: {phase}, {record=}, {is_partial=}, {device.root=}\n")
            phase = generator.choice(PHASES)
    finally:
        device.cut_power()
