"""Build an appliance with the real builder, and boot it."""

from __future__ import annotations

import subprocess
import sys

from appliance import EXAMPLE
from qemu import PROCESSOR, QUICK
from target import HERE

FALLBACK = f"--fallback={EXAMPLE.with_name('fallback.ini')}"
CONFIG = """
[machine]
modules = virtio_pci virtio_net virtio_blk button evdev
link = eth0,dhcp
fsck = e2fsck -p /dev/vda
mount = /dev/vda:/data:ext4
mount = tmp:/etc/dropbear:tmpfs:mode=700
[lowsuper]
logto = /data/log
log-maxsize = 1000000
[daemon:ssh]
command = dropbear -F -E -R -s
[daemon:app]
command = sh -c 'echo hello >/dev/stdout; exec sleep 999'
"""


def call(*command):
    result = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def build(directory, config, *options):
    (file := directory / "init.ini").write_text(config)
    call(sys.executable, HERE / "appliance.py", "build", "--output", directory, *options, file)


def run(directory, script, *qemu, cpu=PROCESSOR, options=()):
    options += (f"--output={directory}", f"--append={QUICK}", "--qemu=-cpu", f"--qemu={cpu}")
    options += tuple(f"--qemu={word}" for word in qemu)
    try:
        return call(sys.executable, HERE / "appliance.py", "run", *options, f"set -ex\n{script}")
    finally:
        sys.stdout.write((directory / "console").read_text(errors="replace"))


def damage_data_disk(directory):
    """Create a disk that can be mounted, but that `e2fsck -p` cannot repair."""
    call("/sbin/mke2fs", "-qt", "ext4", directory / "data", "16M")
    for request in ("mkdir lost", "unlink lost", "ssv state 2"):
        call("/sbin/debugfs", "-wR", request, directory / "data")
