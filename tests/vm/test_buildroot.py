"""The guide's overlay boots on a read-only root with Buildroot's layout and no C library."""

from __future__ import annotations

import os
import re
import shutil
import subprocess

from built_appliances import call
from bundles import build_bundle
from guide_appliance import GUIDE, LEASED, find_block
from image import QEMU, Archive, find_kernel
from machine import on_demand
from qemu import MINIMAL, PROCESSOR

from tests.support.hosts.images import require
from tests.support.masters import ROOT

DIRECTORIES = (
    *("bin", "dev", "etc", "lib", "opt", "proc", "root", "run", "sbin", "sys", "tmp"),
    *("usr/bin", "usr/sbin"),
)
CONFIG = """
[lowsuper]
edition = 2

[machine]
modules = virtio_net
link = eth0,dhcp

[daemon:idle]
command = sleep 1000
uid = nobody

[daemon:report]
command = sh /report
type = oneshot
requires = idle
"""
# The last command is BusyBox's, which only signals init.
REPORT = """
exec >/dev/console 2>&1
lowsuper wait dhcp-eth0 --timeout 300
ip address show eth0
lowsuper status idle
test -x "$(which update-root)" && echo update-root is installed
poweroff
"""


def make_target(target):
    """Create what Buildroot has before the overlay, with BusyBox and without an init system."""
    for name in DIRECTORIES:
        (target / name).mkdir(parents=True)
    (target / "etc/resolv.conf").symlink_to("../run/resolv.conf")
    (target / "etc/passwd").write_text("root:x:0:0::/root:\nnobody:x:65534:65534::/home:\n")
    (target / "etc/group").write_text("root:x:0:\nnobody:x:65534:\n")
    shutil.copy(require("busybox"), target / "bin")
    call("chroot", target, "/bin/busybox", "--install", "-s")
    drivers = Archive()
    drivers.modules(find_kernel()[1], ["virtio_net"])
    drivers.extract(target)
    (target / "usr/lib/modules").rename(target / "lib/modules")


@on_demand
def test_overlay_boots(images, tmp_path, tmp_path_factory):
    (tarball,) = build_bundle(tmp_path_factory).glob("*.tar.gz")
    (tmp_path / tarball.name).symlink_to(tarball)
    (tmp_path / "init.ini").write_text(CONFIG)
    recipe = ["sh", "-euc", find_block("-C overlay")]
    subprocess.run(recipe, cwd=tmp_path, env=os.environ | {"LOWSUPER": str(ROOT)}, check=True)
    make_target(target := tmp_path / "target")
    (target / "report").write_text(REPORT)
    call("cp", "-a", f"{tmp_path}/overlay/.", target)
    call("/sbin/mke2fs", "-qt", "ext4", "-d", target, tmp_path / "disk", "64M")

    (parameters,) = re.findall(r"``(init=/sbin/lowsuper-init -- .*?)``", GUIDE)
    command = [
        *("setpriv", "--pdeathsig", "KILL", QEMU, "-nodefaults", "-display", "none", "-no-reboot"),
        *("-machine", "q35,accel=tcg", "-cpu", PROCESSOR, "-m", "256", "-serial", "file:console"),
        *("-drive", "file=disk,format=raw,if=none,id=root", "-device", "nvme,drive=root,serial=a"),
        *("-nic", "user,model=virtio-net-pci,restrict=on", "-kernel", images.kernel, "-append"),
        f"console=ttyS0 quiet panic=-1 {MINIMAL} root=/dev/nvme0n1 rootwait ro {parameters}",
    ]
    try:
        subprocess.run(command, cwd=tmp_path, timeout=600, start_new_session=True, check=True)
    finally:
        console = (tmp_path / "console").read_text(errors="replace")
        print(console)  # noqa: T201
    assert f"inet {LEASED}/" in console
    assert re.search(r"(?m)^idle .*running", console)
    assert "update-root is installed" in console
    assert "Power down" in console
