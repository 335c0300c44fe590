"""An appliance stays reachable over SSH despite faults in its disks, configuration or hardware."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys

from appliance import EXAMPLE
from emulator import join_command_line
from machine import on_demand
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


def run(directory, script, *qemu, cpu=PROCESSOR):
    options = (f"--output={directory}", f"--append={QUICK}", "--qemu=-cpu", f"--qemu={cpu}")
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


def test_invalid_configuration_and_damaged_disk_without_hardware_randomness(images, tmp_path):
    # The builder rejects an invalid file, so truncate a line during the boot.
    truncate = "[machine]\nfsck = sh -c 'printf [daemon:tru >>/etc/lowsuper/more.ini'\n"
    truncate += "[lowsuper]\nini = %dmore.ini\n"
    (tmp_path / "more.ini").write_text("[lowsuper]\n")
    build(tmp_path, CONFIG.replace("link = eth0,dhcp", "") + truncate, FALLBACK)
    damage_data_disk(tmp_path)
    script = """
    grep -q 'more.ini:[0-9]' /run/lowsuper/degraded
    grep -q ' /data ext4 ro' /proc/mounts
    ls -L /dev/fd/0 /dev/stdin /dev/stdout /dev/stderr
    lowsuper apply
    """
    run(tmp_path, script, cpu="qemu64")


@on_demand
def test_degraded_update_returns_to_the_old_root_which_runs_without_its_log(images, tmp_path):
    build(tmp_path, CONFIG + "start = early\n", FALLBACK, "--roots")
    damage_data_disk(tmp_path)
    for name in ("root.a", "root.b"):
        shutil.copyfile(tmp_path / "root", tmp_path / name)
    call("/sbin/debugfs", "-wR", "rm /etc/lowsuper/init.ini", tmp_path / "root.b")
    (tmp_path / "root.record").write_text("a b new".ljust(4096))
    script = """
    test ! -e /run/lowsuper/degraded
    lowsuper wait app --ready
    lowsuper apply
    lowsuper logs app | grep -q hello
    """
    run(tmp_path, script)
    assert (tmp_path / "root.record").read_text().split() == ["a", "b", "failed"]


@on_demand
def test_missing_boot_record_and_a_master_that_cannot_start(images, tmp_path):
    hook = "[lowsuper]\nexec-asap = echo start >>/run/starts && false\n"
    build(tmp_path, CONFIG + hook, FALLBACK, "--roots")
    line = join_command_line(f"console=ttyS0 {QUICK}", "--roots=/dev/absent,/dev/vdc,/dev/vdd")
    script = """
    test "$(wc -l </run/starts)" = 3
    test -s /run/lowsuper/degraded
    lowsuper -n fallback is-ready ssh
    echo image | update-root install - && exit 1
    dmesg
    """
    log = run(tmp_path, script, "-append", line)
    # The guest's clock follows its instructions, not the host's load.
    detected, mounted = (
        float(re.search(rf"([\d.]+)\] .*{text}", log)[1])
        for text in (r"\[vdd\]", r"\(vdc\): mounted")
    )
    assert 1.5 < mounted - detected < 10
