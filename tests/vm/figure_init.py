"""Compare init systems that boot the same kernel and root and run one daemon.

PYTHONPATH=vagrant/appliance python tests/vm/figure_init.py [INIT...]

Prints a JSON line per init: milliseconds from the exec of init to the daemon's start, private kB of
PID 1, total and anonymous PSS in kB, CPU microseconds per reaped orphan, and seconds to power off.
Guest time is counted in instructions, so host load does not affect the results. The other init
systems are unpacked from downloaded Debian packages without being installed.

The first two lines give the size of a small initramfs with BusyBox, and with lowsuper in addition.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from appliances import INIT
from builder import MODULES, write_initramfs
from guest import Guest, Images
from image import Archive, list_libraries
from programs import Programs
from runtime import Runtime
from target import HOST, Target

DAEMONS = Path(__file__).parents[1] / "daemons"
PACKAGES = """finit libite5 libuev3 runit s6 execline libexecline2.9 libs6-2.11 libskarnet2.13"""
MOUNTS = """#!/bin/busybox sh
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
for each in /dev/shm /run /tmp; do mount -t tmpfs tmpfs $each; done
mount -t cgroup2 cgroup2 /sys/fs/cgroup
"""
"""Script for the standard mounts. lowsuper and finit create these themselves."""

OFF = "#!/bin/busybox sh\nbusybox sync\nbusybox poweroff -f\n"
RUN = "#!/bin/busybox sh\nexec /first\n"

INITS = {
    "lowsuper": (
        INIT,
        ["lowsuper", "poweroff", "--no-block"],
        {"/etc/lowsuper/init.ini": "[daemon:first]\ncommand = /first\n"},
    ),
    "lowsuper, early": (
        INIT,
        ["lowsuper", "poweroff", "--no-block"],
        {"/etc/lowsuper/init.ini": "[daemon:first]\ncommand = /first\nstart = early\n"},
    ),
    "busybox": (
        "/sbin/init",
        ["busybox", "poweroff"],
        {
            "/sbin/init": Path("/bin/busybox"),
            "/etc/inittab": "::sysinit:/etc/rcS\n::respawn:/first\n",
            "/etc/rcS": MOUNTS,
        },
    ),
    "runit": (
        "/sbin/runit",
        ["/bin/sh", "-c", "touch /run/runit.stopit; chmod 100 /run/runit.stopit; kill -CONT 1"],
        {
            "/etc/runit/1": MOUNTS + "touch /run/runit.reboot; chmod 0 /run/runit.reboot\n",
            "/etc/runit/2": "#!/bin/busybox sh\nPATH=/bin exec runsvdir -P /srv/scan\n",
            "/etc/runit/3": "#!/bin/busybox sh\nPATH=/bin sv -w 8 force-stop /srv/scan/*\n",
            "/srv/scan/first/run": RUN,
        },
    ),
    "s6": (
        "/srv/boot",
        ["s6-svscanctl", "-t", "/srv/scan"],
        {
            "/srv/boot": MOUNTS + "exec s6-svscan /srv/scan\n",
            "/srv/scan/first/run": RUN,
            "/srv/scan/.s6-svscan/finish": OFF,
        },
    ),
    "finit": (
        "/sbin/finit",
        ["busybox", "poweroff"],
        {"/etc/finit.conf": "service [S12345] log:console /first -- first\n", "/etc/fstab": ""},
    ),
}
"""The PID 1 program, poweroff command and files of each init system."""

CLOCK = ("-icount", "shift=1,sleep=off")
"""Count guest time as 2 ns per instruction, independent of host load."""


def build(name, directory):
    """Compile a static program from tests/daemons and return its path."""
    path = directory / name
    subprocess.run(("cc", "-static", "-Os", "-s", "-o", path, DAEMONS / f"{name}.c"), check=True)
    return path


def unpack(directory):
    """Download and unpack the Debian packages; return their root directory."""
    apt = ("apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", *PACKAGES.split())
    subprocess.run(apt, cwd=directory, check=True)
    for package in directory.glob("*.deb"):
        subprocess.run(("dpkg-deb", "-x", package, directory / "root"), check=True)
    return directory / "root"


def list_files(root):
    """Return the programs and libraries of unpacked packages, by their names in the guest."""
    tops = ("sbin", "lib", "usr/bin", "usr/lib")
    paths = [path for top in tops for path in (root / top).rglob("*") if path.is_file()]
    others = list_libraries(paths)
    return {f"/{path.relative_to(root)}": path for path in paths} | {str(p): p for p in others}


def measure(images, directory, name, common):
    """Boot one init system and return its measurements."""
    init, off, files = INITS[name]
    files = {**common, **files, "/scenario.json": json.dumps(off)}
    guest = Guest(
        images,
        directory,
        "measure_init.py",
        init=init,
        files=files,
        early={} if name.endswith("early") else None,
        options=CLOCK,
    )
    try:
        found = guest.wait("orphan_us")
        assert guest.wait_off() == "guest-shutdown"
        ended_s = float(guest.wait_text(r"([\d.]+)\] reboot: Power down")[1])
        found["off_s"] = ended_s - found.pop("asked_s")
        return {"init": name, **found}
    finally:
        guest.close()


def measure_sizes(directory):
    """Yield the sizes of an image with BusyBox, Dropbear and QEMU's drivers, and with lowsuper."""
    archive, target = Archive(), Target(HOST)
    archive.skeleton()
    programs = Programs(archive, target)
    programs.add_busybox()
    programs.add_program("dropbear")
    archive.modules(target.modules, MODULES)
    for name in ("busybox", "lowsuper"):
        if name == "lowsuper":
            Runtime(archive, programs, target)
        size = write_initramfs(archive, directory)
        compressed = (directory / "initrd").rename(directory / f"initrd.{name}").stat().st_size
        yield {"image": name, "compressed_kb": compressed // 1024, "unpacked_kb": size // 1024}


def main(names):
    with tempfile.TemporaryDirectory() as place:
        directory = Path(place)
        sys.stdout.writelines(f"{json.dumps(each)}\n" for each in measure_sizes(directory))
        images = Images(directory / "images")
        common = {f"/{name}": build(name, directory) for name in ("first", "orphans")}
        common |= list_files(unpack(directory))
        for name in names or INITS:
            figures = measure(images, directory / name, name, common)
            sys.stdout.write(f"{json.dumps(figures)}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main(sys.argv[1:])
