"""A running appliance, used from its console: login, a nested master, and hotplug.

The tests share one boot. The last one powers the machine off.
"""

from __future__ import annotations

import shlex

import pytest
from built_appliances import build, call, damage_data_disk
from emulator import create_data_disk
from machine import on_demand
from qemu import MINIMAL, Console, Qemu

pytestmark = pytest.mark.xdist_group("appliance")

PASSWORD = "correct horse"
CONFIG = """
[machine]
modules = virtio_pci virtio_net virtio_blk button evdev veth
link = eth0,dhcp
fsck = e2fsck -p /dev/vda
fsck = sh -c 'e2fsck -p /dev/vdb; [ $? -lt 4 ] && echo >>/run/checks'
fstab = true
mount = /dev/vdb:/data:ext4
disk_timeout = 5m
[lowsuper]
logto = /data/log
log-maxsize = 1000000
[daemon:console]
command = busybox getty 0 - vt100
tty = console
[daemon:app]
command = sh -c 'echo >>/data/starts; exec sleep 999'
requires = mount:/data
[daemon:jail]
command = lowsuper /etc/lowsuper/jail.ini
ready = tcp:10.5.0.2:80
start = manual
"""
JAIL = """
[uwsgi]
unshare = net
namespace-net-link = veth:eth0,address=10.5.0.2/24,peer-address=10.5.0.1/24
attach-daemon = busybox httpd -f -h /srv/www
"""
FILES = {"/etc/fstab": "LABEL=bad /bad ext4 rw 0 0\n", "/etc/lowsuper/jail.ini": JAIL}
PRELUDE = 'await() { until eval "$1"; do sleep 0.5; done; }'


@pytest.fixture(scope="module")
def qemu(images, tmp_path_factory):
    """The machine, with a disk that `e2fsck -p` cannot repair and a good one to plug in."""
    directory = tmp_path_factory.mktemp("appliance")
    options = [f"--password-hash={call('busybox', 'mkpasswd', '-m', 'sha512', PASSWORD).strip()}"]
    for number, (target, text) in enumerate(FILES.items()):
        (source := directory / f"added-{number}").write_text(text)
        options.append(f"--add={source}:{target}")
    build(directory, CONFIG, *options)
    create_data_disk(directory / "late")
    damage_data_disk(directory)
    call("/sbin/debugfs", "-wR", "ssv volume_name bad", directory / "data")
    words = (
        *("-m", "256", "-kernel", str(images.kernel), "-initrd", str(directory / "initrd")),
        *("-append", f"console=ttyS0 loglevel=1 panic=-1 no_timer_check {MINIMAL}"),
        *("-drive", f"file={directory}/data,if=virtio,format=raw"),
        *("-netdev", "user,id=late,restrict=on,net=10.0.3.0/24"),
        *("-blockdev", f"file,node-name=late,filename={directory}/late"),
        *("-device", "pcie-root-port,id=a,chassis=1", "-device", "pcie-root-port,id=b,chassis=2"),
    )
    machine = Qemu(directory, words)
    yield machine
    machine.close()


@pytest.fixture(scope="module")
def console(qemu):
    return Console(qemu)


@pytest.fixture
def run(qemu, console):
    """Log in, and return a function that runs commands, which must succeed."""

    def run_commands(*commands):
        script = shlex.quote("; ".join((PRELUDE, *commands)))
        qemu.type(f'sh -exc {script}; echo "status $?."\n')
        assert console.expect(r"status \d+\.") == "status 0.", qemu.text

    assert console.log_in(PASSWORD, "") == "# ", qemu.text
    return run_commands


def test_wrong_password_is_refused(console):
    assert console.log_in("wrong", "") == "incorrect"


@on_demand  # test_appliance_build.py runs such a jail without emulation
def test_nested_master_has_the_prerequisites_of_its_jail(qemu, run):
    run(
        "lowsuper -n init start -q --timeout 60 jail",
        "wget -qO- 10.5.0.2 | grep 'managed by lowsuper'",
        "lowsuper -n init stop -q jail",
    )
    qemu.type("exit\n")


@pytest.mark.slow
def test_late_removed_and_damaged_devices(qemu, console, run):
    def plug_disk(count):
        qemu.command("device_add", driver="virtio-blk-pci", id="disk", drive="late", bus="a")
        run(
            f"await '[ $(cat /data/starts | wc -l) = {count} ]'",
            "cmp /run/checks /data/starts",
            "sync",
        )

    run("await \"grep ' /bad ext4 ro' /proc/mounts\"", "if touch /data/file; then exit 1; fi")
    qemu.command("device_add", driver="virtio-net-pci", netdev="late", bus="b", romfile="")
    plug_disk(1)
    run("await 'ip address show eth0 | grep 10.0.3.15'", "await 'grep app: /data/log'")
    qemu.command("device_del", id="disk")
    run("await '! grep /data /proc/mounts'", "lowsuper wait --stopped app")
    qemu.type("kill -KILL $(lowsuper instances | awk 'NR == 2 { print $2 }')\n")
    assert console.log_in(PASSWORD, "") == "# ", qemu.text
    run("await 'lowsuper status | grep mount:/bad.*damaged'")
    plug_disk(2)
    qemu.command("system_powerdown")
    assert qemu.wait_off() == "guest-shutdown"
