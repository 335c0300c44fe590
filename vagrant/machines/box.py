"""Build a Vagrant box for the libvirt provider from the output of disk.sh.

    PYTHONPATH=vagrant/appliance python vagrant/machines/box.py DIRECTORY FILE.box

The disk has no boot loader, so the box includes a kernel and an initramfs. It uses emulation,
because /dev/kvm can be present without working.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

from image import Archive, find_kernel, temporary_directory

INIT = """#!/bin/busybox sh
busybox mount -t devtmpfs devtmpfs /dev
for module in $(busybox cat /modules); do busybox insmod "$module"; done
until busybox test -b /dev/vda; do busybox sleep 0.1; done
busybox mount -t ext4 /dev/vda /root
exec busybox switch_root /root /sbin/init
"""

VAGRANTFILE = """\
Vagrant.configure("2") do |config|
  config.ssh.insert_key = false
  config.ssh.private_key_path = File.join(__dir__, "key")
  config.vm.boot_timeout = 600
  config.vm.provider :libvirt do |machine|
    machine.driver = "qemu"
    machine.machine_type = "q35"
    machine.cpu_mode = "custom"
    machine.cpu_model = "qemu64"
    machine.cpu_feature name: "rdrand", policy: "require"
    machine.memory = 768
    machine.graphics_type = "none"
    machine.kernel = File.join(__dir__, "vmlinuz")
    machine.initrd = File.join(__dir__, "initrd")
    # CPU mitigations and address randomization are slow in emulation.
    machine.cmd_line = "console=ttyS0 quiet net.ifnames=0 panic=-1 no_timer_check " +
      "mitigations=off cryptomgr.notests norandmaps"
    machine.disk_driver cache: "unsafe"
  end
end
"""


def write_initramfs(path: Path, modules: Path) -> None:
    """Write an initramfs that mounts the disk and runs its init."""
    archive = Archive()
    archive.skeleton()
    busybox = shutil.which("busybox")
    assert busybox, "busybox not found; run sh vagrant/provision.sh box"
    archive.file("bin/busybox", Path(busybox).read_bytes(), 0o755)
    names = archive.modules(modules, ["virtio_pci", "virtio_blk"])
    archive.file("modules", "\n".join(names).encode())
    archive.file("init", INIT.encode(), 0o755)
    archive.write(path)


def main() -> None:
    """Build the box."""
    directory, target = map(Path, sys.argv[1:])
    kernel, modules = find_kernel()
    with temporary_directory(directory) as name:
        work = Path(name)
        disk = work / "box.img"
        command = ["qemu-img", "convert", "-O", "qcow2", str(directory / "disk.img"), str(disk)]
        subprocess.run(command, check=True)
        write_initramfs(work / "initrd", modules)
        gigabytes = (directory / "disk.img").stat().st_size >> 30
        metadata = {"provider": "libvirt", "format": "qcow2", "virtual_size": gigabytes}
        (work / "metadata.json").write_text(json.dumps(metadata))
        (work / "Vagrantfile").write_text(VAGRANTFILE)
        shutil.copy(kernel, work / "vmlinuz")
        shutil.copy(directory / "key", work / "key")
        with tarfile.open(target, "w") as box:
            for path in sorted(work.iterdir()):
                box.add(path, path.name)


if __name__ == "__main__":
    main()
