"""What an init takes, side by side: each boots the same kernel and root, and runs one daemon.

PYTHONPATH=vagrant/appliance python tests/vm/figure_init.py [INIT...]

For each a line of JSON: milliseconds from the kernel's hand-over to the first instruction of the
daemon, private kB of process 1, kB (PSS) of all that the supervisor consists of, microseconds of
its processor time for one orphan, and seconds from the request to power off to the end.
A guest's time is counted in instructions, so that figures are the same on a busy machine.
The others come from Debian packages, which are downloaded and unpacked, and not installed.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from appliances import INIT
from guest import Guest, Images
from image import list_libraries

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
"""What every machine needs, and lowsuper does itself; finit has what of it it finds missing."""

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
"""Of each: the program of process 1, what powers the machine off, and its files."""

CLOCK = ("-icount", "shift=1,sleep=off")
"""Time in the guest is a number of instructions, 2 ns each, whatever else this machine does."""


def build(name, directory):
    """Return a static program of tests/daemons."""
    path = directory / name
    subprocess.run(("cc", "-static", "-Os", "-s", "-o", path, DAEMONS / f"{name}.c"), check=True)
    return path


def unpack(directory):
    """Return the directory with the files of the Debian packages."""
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
    """Return the figures of one init."""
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


def main(names):
    with tempfile.TemporaryDirectory() as place:
        directory = Path(place)
        images = Images(directory / "images")
        common = {f"/{name}": build(name, directory) for name in ("first", "orphans")}
        common |= list_files(unpack(directory))
        for name in names or INITS:
            figures = measure(images, directory / name, name, common)
            sys.stdout.write(f"{json.dumps(figures)}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main(sys.argv[1:])
