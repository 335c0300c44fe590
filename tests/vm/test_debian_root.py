"""The recipes of "Your own appliance image" for a Debian root with udev, used as printed.

The root begins as a minimal Debian, so that a package which the recipe omits is missing.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from guide_appliance import GUIDE, find_block
from image import find_kernel, unpack_kernel
from machine import ROOT, on_demand, open_machine

pytestmark = [pytest.mark.xdist_group("machines"), on_demand]

(PARAMETERS,) = re.findall(r"Boot with ``(init=/sbin/lowsuper-init ro .*?)``", GUIDE)
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

BOOTSTRAP = """
. vagrant/provision/mirrors.sh
bootstrap_debian "${DEBIAN_SUITE:-bookworm}" "$1/root" --quiet --mode=root --variant=minbase \
  --dpkgopt=force-unsafe-io --include=python3-venv
if [ "${LOWSUPER_WHEELS:-}" ]; then
  cp -r "$LOWSUPER_WHEELS" "$1/root/mnt/wheels"
else
  sh vagrant/provision.sh wheels "$1/root/mnt/wheels"
fi
cp -r --parents vagrant/provision* "$1/root/mnt"
ssh-keygen -q -t ed25519 -N '' -f "$1/key"
install -D -m 600 "$1/key.pub" "$1/root/root/.ssh/authorized_keys"
"""
INSTALL = """
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d
chmod 755 /usr/sbin/policy-rc.d
apt-get update
LOWSUPER_WHEELS=/mnt/wheels sh /mnt/vagrant/provision.sh install
"""
# What a device's maker adds, and a later version of OpenSSH with another init script.
CUSTOMIZE = """
rm /usr/sbin/policy-rc.d
depmod "$(ls /usr/lib/modules)"
echo '/dev/nvme0n1 / ext4 defaults 0 1' >/etc/fstab
groupadd sensor
echo 'KERNEL=="ttyS1", GROUP="sensor"' >/etc/udev/rules.d/90-sensor.rules
mkdir -p /etc/tmpfiles.d
echo 'd /run/sensor 0750 root sensor' >/etc/tmpfiles.d/sensor.conf
echo nf_conntrack >>/etc/modules
printf '%s\\n' 'vm.swappiness = 17' 'net.nf_conntrack_max = 4321' >/etc/sysctl.d/sensor.conf
useradd --create-home --password '*' user
cp -r /root/.ssh /home/user
chown -R user /home/user
apt-get download openssh-server
dpkg-deb --raw-extract openssh-server_*.deb next
sed -i '/^Version:/s/$/+next/' next/DEBIAN/control
echo '# next version' >>next/etc/init.d/ssh
dpkg-deb -Znone --build next next.deb
"""


def run_inside(root, script):
    """Run a script in /root of a tree. No process or mount outlives it."""
    enter = 'mount -t proc proc "$0/proc"; mount --bind /dev "$0/dev"; exec chroot "$0" "$@"'
    namespaces = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-ec", enter)
    env = ("env", "-i", "--chdir=/root", PATH, "DEBIAN_FRONTEND=noninteractive")
    command = (*namespaces, root, *env, "sh", "-ec", script)
    subprocess.run(command, stdin=subprocess.DEVNULL, check=True)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """A directory with an SSH key, a kernel, and a minimal root with its modules and lowsuper."""
    directory = tmp_path_factory.mktemp("debian")
    env = {**os.environ, "LOWSUPER_VENV": sys.prefix, "PYTHON": sys.executable}
    subprocess.run(["sh", "-euc", BOOTSTRAP, "sh", directory], cwd=ROOT, env=env, check=True)
    kernel, modules = find_kernel()
    (directory / "kernel").write_bytes(unpack_kernel(kernel))
    shutil.copytree(modules, directory / "root/usr/lib/modules" / modules.name, symlinks=True)
    run_inside(directory / "root", INSTALL)
    yield directory
    shutil.rmtree(directory / "root")


@pytest.fixture(scope="module", params=["", "systemd-sysv"], ids=["minimal", "systemd-sysv"])
def debian(request, base, tmp_path_factory):
    """The disk of a root to which the recipes were applied, in the form of a `machine.Disk`."""
    directory = tmp_path_factory.mktemp("disk")
    root, path = directory / "root", directory / "disk.img"
    subprocess.run(["cp", "-a", base / "root", root], check=True)
    run_inside(root, f"apt-get install -y --no-install-recommends {request.param}")
    for text in ("example power.sh", "dpkg-statoverride"):
        run_inside(root, find_block(text))
    (root / "etc/lowsuper").mkdir(exist_ok=True)
    (root / "etc/lowsuper/init.ini").write_text(find_block("[daemon:udev]"))
    run_inside(root, CUSTOMIZE + (f"apt-get download {request.param}" if request.param else ""))
    subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", root, path, "2G"], check=True)
    shutil.rmtree(root)
    return SimpleNamespace(
        path=path, key=base / "key", kernel=base / "kernel", has_systemd=bool(request.param)
    )


@contextmanager
def power_on(debian, directory):
    """Yield a healthy machine that has a second serial port."""
    with open_machine(debian, directory, options=("-serial", "null"), append=PARAMETERS) as machine:
        machine.run("lowsuper wait --all && lowsuper is-healthy")
        yield machine


def check_clean_shutdown(machine, directory, reason="guest-shutdown"):
    """Wait for the end, and check that the root needs neither its journal nor a repair."""
    assert machine.qemu.wait_off() == reason
    disk = directory / "disk.raw"
    subprocess.run(["qemu-img", "convert", directory / "changes.qcow2", disk], check=True)
    header = subprocess.check_output(["dumpe2fs", "-h", disk], text=True)
    assert "needs_recovery" not in header
    assert re.search(r"state: +clean\n", header)
    subprocess.run(["e2fsck", "-fn", disk], check=True)
    assert subprocess.check_output(["debugfs", "-R", "cat /root/last", disk]) == b"written\n"
    disk.unlink()


def find_ssh_server(machine):
    """Return the PID of the only SSH server, which must be the supervised one."""
    (pid,) = map(int, machine.wait("pgrep -f '^sshd.*listener'").split())
    (daemon,) = json.loads(machine.run("lowsuper status --json ssh"))["daemons"]
    assert daemon["pid"] == pid
    return pid


def test_devices_are_set_up_and_the_button_powers_off(debian, tmp_path):
    with power_on(debian, tmp_path) as machine:
        assert machine.run("stat -c %G /dev/ttyS1 /run/sensor").split() == ["sensor", "sensor"]
        assert machine.run("cat /proc/sys/vm/swappiness") == "17\n"
        # The setting exists only once /etc/modules has been loaded.
        assert machine.run("cat /proc/sys/net/nf_conntrack_max") == "4321\n"
        # Opening a static node loads its driver.
        machine.run("test ! -e /sys/module/tun; : </dev/net/tun; test -e /sys/module/tun")
        login = ("ssh", "-F", tmp_path / "ssh-config", "-l", "user", machine.name, "true")
        subprocess.run(login, stdin=subprocess.DEVNULL, check=True)
        machine.run("touch /tmp/kept; lowsuper restart setup; test -e /tmp/kept")
        machine.run("echo written >/root/last")
        machine.qemu.command("system_powerdown")
        check_clean_shutdown(machine, tmp_path)


def test_scripts_stay_disarmed_after_an_upgrade_and_shutdown_powers_off(debian, tmp_path):
    with power_on(debian, tmp_path) as machine:
        pid = find_ssh_server(machine)
        machine.run("DEBIAN_FRONTEND=noninteractive dpkg -i next.deb; grep next /etc/init.d/ssh")
        for name in ("ssh", "udev"):
            machine.run(f"if service {name} restart; then exit 1; fi; invoke-rc.d {name} stop")
        assert find_ssh_server(machine) == pid
        machine.run("lowsuper restart ssh; lowsuper is-healthy")
        assert find_ssh_server(machine) != pid
        machine.run("echo written >/root/last; shutdown -h now >/dev/null 2>&1 &")
        check_clean_shutdown(machine, tmp_path)


def test_diverted_path_reboots_after_an_upgrade(debian, tmp_path):
    with power_on(debian, tmp_path) as machine:
        machine.run(find_block("dpkg-divert"))
        if debian.has_systemd:
            machine.run("dpkg -i systemd-sysv_*.deb; dpkg --verify systemd; systemctl --version")
        machine.run("echo written >/root/last; PATH=/usr/bin /sbin/reboot >/dev/null 2>&1 &")
        check_clean_shutdown(machine, tmp_path, "guest-reset")
