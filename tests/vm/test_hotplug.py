"""Disks and network cards that are plugged into and removed from a running appliance."""

from __future__ import annotations

import subprocess
import sys
from argparse import Namespace

from emulator import START_TIMEOUT_S, Machine, create_data_disk, ssh_command
from machine import on_demand
from qemu import PROCESSOR, QUICK
from target import HERE

CONFIG = """
[machine]
modules = virtio_pci virtio_net virtio_blk button evdev
link = eth0,dhcp
link = eth1,dhcp
fsck = e2fsck -p /dev/vda
fsck = sh -c 'e2fsck -p /dev/vdb; [ $? -lt 4 ] && echo >>/run/checks'
fstab = true
mount = /dev/vdb:/data:ext4
disk_timeout = 5m
[lowsuper]
logto = /data/log
log-maxsize = 1000000
[daemon:ssh]
command = dropbear -F -E -R -s
pidfile = /run/ssh.pid
daemonize = true
[daemon:app]
command = sh -c 'echo >>/data/starts; exec sleep 999'
requires = mount:/data
"""
PRELUDE = 'set -ex; await() { until eval "$1"; do sleep 0.5; done; }\n'


def build(directory):
    """Build the image, a good disk, and a labelled disk that `e2fsck -p` cannot repair."""
    (directory / "init.ini").write_text(CONFIG)
    (directory / "fstab").write_text("LABEL=bad /bad ext4 rw 0 0\n")
    options = (f"--output={directory}", f"--add={directory}/fstab:/etc/fstab")
    command = (sys.executable, HERE / "appliance.py", "build", *options, directory / "init.ini")
    subprocess.run(command, check=True)
    create_data_disk(directory / "late")
    create_data_disk(directory / "data")
    for request in ("mkdir lost", "unlink lost", "ssv state 2", "ssv volume_name bad"):
        subprocess.run(("/sbin/debugfs", "-wR", request, directory / "data"), check=True)


@on_demand
def test_late_removed_and_damaged_devices(images, tmp_path):
    build(tmp_path)
    qemu = (
        *("-cpu", PROCESSOR, "-netdev", "user,id=late,restrict=on,net=10.0.3.0/24"),
        *("-blockdev", f"file,node-name=late,filename={tmp_path}/late"),
        *("-device", "pcie-root-port,id=a,chassis=1", "-device", "pcie-root-port,id=b,chassis=2"),
    )
    options = Namespace(accel="tcg", memory=256, port=(), data=None, append=QUICK, qemu=qemu)
    machine = Machine(tmp_path, options, is_quiet=True)
    (tmp_path / "ssh_config").write_text(f"Port {machine.port}\n")

    def run(*lines):
        command = ssh_command(tmp_path, [PRELUDE + "\n".join(lines)])
        subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=START_TIMEOUT_S)

    def plug_disk(count):
        machine.command("device_add", driver="virtio-blk-pci", id="disk", drive="late", bus="a")
        run(
            f"await '[ $(cat /data/starts | wc -l) = {count} ]'",
            "cmp /run/checks /data/starts",
            "sync",
        )

    try:
        machine.wait_ssh()
        run("grep ' /bad ext4 ro' /proc/mounts", "if touch /data/file; then exit 1; fi")
        machine.command("device_add", driver="virtio-net-pci", netdev="late", bus="b", romfile="")
        plug_disk(1)
        run("await 'ip address show eth1 | grep 10.0.3.15'", "await 'grep app: /data/log'")
        machine.command("device_del", id="disk")
        run(
            "await '! grep /data /proc/mounts'",
            "lowsuper wait --stopped app",
            "kill -KILL $(lowsuper instances | awk 'NR == 2 { print $2 }')",
            "await 'lowsuper status | grep mount:/bad.*damaged'",
        )
        plug_disk(2)
        machine.power_off()
    finally:
        machine.kill()
        sys.stdout.write(machine.console.read_text(errors="replace"))
