"""Cut an appliance's power at random moments; it must return with SSH on a complete root.

LOWSUPER_CUTS sets the number of cuts (default: 100) and LOWSUPER_SEED the seed. A cut is a SIGKILL
for QEMU. It discards the guest's page cache, but does not tear sectors or reorder completed writes.

Each cut costs one boot: the boot that recovers from a cut is also the next to be cut. Moments are
measured in guest instructions or bytes written, so the host's load has little effect.
"""

from __future__ import annotations

import collections
import os
import random
import shutil
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

from appliance import EXAMPLE
from emulator import START_TIMEOUT_S, Machine, create_data_disk, ssh_command
from image import unpack_kernel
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
[daemon:booted]
command = sh -c 'echo boot complete >/dev/console'
type = oneshot
wants = update ssh web
[daemon:writer]
command = sh -c 'mkfifo /run/write; cat /run/write; while seq -w 99 | sed s/$/$PAD/; do sync; done'
env = PAD=PADDING
""".replace("PADDING", "x" * 1000)
VERIFY = """
set -e
grep -q ' /data ext4 rw' /proc/mounts
test ! -e /run/lowsuper/fallback.log
cat /proc/1/cmdline
"""
START_WRITER = "until [ -p /run/write ]; do sleep 0.1; done; : >/run/write"
# The low writeback threshold spreads the disk writes over the installation.
INSTALL = """
set -e
echo 1000000 >/proc/sys/vm/dirty_background_bytes
mount -rt ext4 /dev/vde /var/tmp
update-root install /var/tmp/{}
"""
PHASES = ("boot", "logging", "update")
DATA, RECORD, ROOTS = 0, 1, {"a": 2, "b": 3}  # indexes of QEMU's disks
LOG_BYTES = 3_000_000  # the most that is written before a cut; the log rotates at 1 MB
OVERRUN = 1.25  # a fifth of the updates complete just before the cut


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
    (directory / "kernel").write_bytes(unpack_kernel(directory / "kernel"))  # boots faster
    disk = directory / "versions.img"
    subprocess.run(("/sbin/mke2fs", "-qt", "ext4", "-d", versions, disk, "200M"), check=True)
    return disk


def wait_until(condition: Callable[[], object]) -> None:
    """Poll a condition; QEMU has no events for its counters."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the guest makes no progress"
        time.sleep(0.05)


class Device:
    """An appliance whose disks persist across power cuts."""

    def __init__(self, directory: Path, versions: Path) -> None:
        self._directory = directory
        self._images = [(directory / "versions" / name).read_bytes() for name in "01"]
        # With -no-reboot, an unexpected reset fails the test.
        drive = f"file={versions},if=virtio,format=raw,readonly=on"
        qemu = ("-cpu", PROCESSOR, "-no-reboot", "-drive", drive)
        self._options = Namespace(
            accel="tcg", memory=256, port=(), data=None, append=QUICK, qemu=qemu
        )
        self._client: subprocess.Popen | None = None
        create_data_disk(directory / "data")
        self.root, self._last_version = "a", 1
        self.boot_length = 0  # in instructions; the longest boots confirm an update

    def power_on(self) -> None:
        """Boot until the guest first reads the root disks. An earlier cut would change nothing."""
        self._machine = Machine(self._directory, self._options, is_quiet=True)
        (self._directory / "ssh_config").write_text(f"Port {self._machine.port}\n")
        wait_until(lambda: self.count_bytes(RECORD, "rd"))

    def cut_power(self) -> None:
        self._machine.kill()
        if self._client:
            self._client.kill()
            self._client.communicate()
            self._client = None

    def count_instructions(self) -> int:
        return self._machine.command("query-replay")["icount"]

    def count_bytes(self, disk: int, direction: str) -> int:
        return self._machine.command("query-blockstats")[disk]["stats"][f"{direction}_bytes"]

    def start(self, script: str) -> None:
        self._client = subprocess.Popen(
            ssh_command(self._directory, [script]),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def finish(self) -> str:
        """Wait for the script, which must succeed, and return its output."""
        output, _ = self._client.communicate(timeout=START_TIMEOUT_S)
        client, self._client = self._client, None
        assert client.returncode == 0, f"{client.args[-1]}\n{output}"
        return output

    def boot_partly(self, fraction: float) -> None:
        end = self.count_instructions() + fraction * self.boot_length
        wait_until(lambda: self.count_instructions() >= end or self.has_booted())

    def has_booted(self) -> bool:
        assert self._machine.process.poll() is None, "the guest rebooted or powered off"
        return b"boot complete" in self._machine.console.read_bytes()

    def read_version(self, root: str) -> int | None:
        """Return the version that a root disk matches byte for byte, if any."""
        with (self._directory / f"root.{root}").open("rb") as file:
            data = file.read(max(map(len, self._images)))
        return next((n for n, image in enumerate(self._images) if data.startswith(image)), None)

    def read_record(self) -> str:
        with (self._directory / "root.record").open() as file:
            return file.read(512).strip("\0 \n")

    def verify(self, script: str = "") -> None:
        """Log in, check the active root and the data disk, and run a script."""
        start = self.count_instructions()
        wait_until(self.has_booted)
        self.boot_length = max(self.boot_length, self.count_instructions() - start)
        self._machine.wait_ssh()
        self.start(VERIFY + script)
        self.root = self.finish().partition("--root=")[2][0]
        assert self.read_version(self.root) is not None

    def update(self, fraction: float) -> None:
        """Install a fraction of the version that the inactive root does not hold."""
        target = "b" if self.root == "a" else "a"
        version = int(self.read_version(target) == 0)
        if self.read_version(target) is None:  # rewriting the same bytes would change nothing
            version = 1 - self._last_version
        self._last_version = version
        self.start(INSTALL.format(version))
        size, client = fraction * len(self._images[version]), self._client
        wait_until(
            lambda: self.count_bytes(ROOTS[target], "wr") > size or client.poll() is not None
        )
        if client.returncode is not None:
            self.finish()

    def write_log(self, size: float) -> None:
        """Wait until the guest has written `size` more bytes to the data disk."""
        end = self.count_bytes(DATA, "wr") + size
        wait_until(lambda: self.count_bytes(DATA, "wr") > end)

    def check_disks(self) -> str:
        """Assert that the roots that the boot record selects are complete; describe the disks."""
        record = self.read_record()
        partial = [root for root in "ab" if self.read_version(root) is None]
        assert not {*partial} & {*record.split()}, record
        state = ("none", *record.partition("\n")[0].split()[2:])[-1]
        return "partly written" if partial and record else state


def test_device_survives_power_cuts(images, tmp_path):
    seed = int(os.environ.get("LOWSUPER_SEED", "0"))
    count = int(os.environ.get("LOWSUPER_CUTS", "100"))
    generator = random.Random(seed)
    device = Device(tmp_path, build_versions(tmp_path, generator))
    # The first boot is complete, which measures its length.
    phases = ["logging", *(phase for _ in range(count) for phase in generator.sample(PHASES, 3))]
    totals = collections.Counter()
    try:
        for number, phase in enumerate(phases[:count], 1):
            started, fraction = time.monotonic(), generator.random()
            device.power_on()
            if phase == "boot":
                device.boot_partly(fraction)
            elif phase == "logging":
                device.verify(START_WRITER)
                device.write_log(fraction * LOG_BYTES)
            else:
                device.verify()
                device.update(OVERRUN * fraction)
            device.cut_power()
            outcome = f"during {phase}, update: {device.check_disks()}"
            totals[outcome] += 1
            details = f"at {fraction:.0%}, record {device.read_record()!r}"
            report(
                f"cut {number}/{count} {outcome} ({details}, {time.monotonic() - started:.0f} s)"
            )
        device.power_on()
        device.verify()
    except BaseException:
        report((tmp_path / "console").read_text(errors="replace"))
        raise
    finally:
        device.cut_power()
    for outcome, total in sorted(totals.items()):
        report(f"seed {seed}: {total} cuts {outcome}")


def report(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
