"""The guide's appliance, with its common additions, from a blank disk to a factory reset."""

from __future__ import annotations

import subprocess

from built_appliances import CONFIG, build, call
from emulator import create_root_disks
from guide_appliance import LEASED, find_block, power_on, without_usb
from image import find_kernel
from machine import on_demand

from tests.support.polling import retry
from tests.support.releases import RELEASES, find_place, find_source, install_release

STATIC = "10.0.2.50"
LOCAL = f"[machine]\nhostname = field\nlink = eth0,address={STATIC}/24,gateway=10.0.2.2\n"
BLOCK = 4096
LATER = 2_000_000_000  # a time that only the device knows


def build_appliance(directory):
    sections = ("sensor", "mdev", "save-time", "reset")
    main, *additions = (without_usb(find_block(f"[daemon:{name}]")) for name in sections)
    main = main.replace("requires = mount:/data", "requires = mount:/data reset")
    # This device has no time server, so it leaves out the section that requires one.
    additions = [each.partition("[daemon:save-new-time]")[0] for each in additions]
    (directory / "rules").write_text(without_usb(find_block("ttyUSB")))
    (directory / "sensor.c").write_text(find_block("int main"))
    call("gcc", "-DVERSION=1", "-o", directory / "sensor", directory / "sensor.c")
    files = (f"--add={directory}/sensor:/usr/bin/sensor", f"--add={directory}/rules:/etc/mdev.conf")
    build(directory, main.replace("SETTLE=5", "SETTLE=1") + "".join(additions), "--roots", *files)
    # Sending a whole root takes longer than all the boots, so root B lacks only its superblock.
    create_root_disks(directory)
    image = (directory / "root").read_bytes()
    (directory / "update").write_bytes(image[:BLOCK])
    (directory / "root.b").write_bytes(bytes(BLOCK) + image[BLOCK:])


@on_demand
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
def test_device_with_an_earlier_release_is_updated(images, tmp_path, tmp_path_factory, monkeypatch):
    """It keeps its kernel, its first stage, its boot record and its data."""
    source = find_source(RELEASES["2.0.0"], find_place(tmp_path_factory.getbasetemp()))
    (environment := tmp_path / "environment").mkdir()
    release = install_release(source, environment)
    monkeypatch.setenv("LOWSUPER_VM_KERNEL", str(find_kernel()[0].parents[1]))
    confirm = "[daemon:update]\ncommand = update-root confirm ssh app\ntype = oneshot\n"
    (new := tmp_path / "new").mkdir()
    build(new, f"{CONFIG}{confirm}env = UPDATE_SETTLE=1\n", "--roots")
    (old := tmp_path / "old").mkdir()
    call("cp", new / "key", old)
    builder = source / "vagrant/appliance/appliance.py"
    call(release.python, builder, "build", "--roots", "--output", old, new / "init.ini")

    with power_on(old, images.kernel, LEASED) as run, (new / "root").open("rb") as update:
        run("lowsuper wait app update --timeout 200; echo kept >>/data/log")
        run("update-root install -; sync", update)
    with power_on(old, images.kernel, LEASED) as run:
        run("""
        lowsuper wait update --timeout 200
        update-root status | grep 'in use: b; good: b'
        grep kept /data/log
        grep '^python3.15-minimal 3.15' /usr/share/lowsuper/python-packages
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
