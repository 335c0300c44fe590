"""Test the vagrant/container image with Docker's mounts, devices and capabilities."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.masters import ROOT, children_of, need, needs_root

pytestmark = needs_root

INITDB = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
IMAGE = ROOT / "vagrant" / "container"
CAPS = (
    "chown dac_override fsetid fowner mknod net_raw setgid setuid setfcap setpcap"
    " net_bind_service sys_chroot kill audit_write"
)
# Mimic runc: a minimal /dev, and a read-only /sys with the container's cgroup.
ENGINE = f"""
set -e
mount --make-rprivate /
new=$(mktemp -d)
mount -t tmpfs tmpfs "$new"
for name in null zero full random urandom tty; do
  : >"$new/$name"
  mount --bind "/dev/$name" "$new/$name"
done
mkdir "$new/pts" "$new/shm"
mount -t devpts -o newinstance,ptmxmode=0666,mode=0620 devpts "$new/pts"
mount -t tmpfs tmpfs "$new/shm"
ln -s pts/ptmx "$new/ptmx"
ln -s /proc/self/fd "$new/fd"
mount --move "$new" /dev
rmdir "$new"
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 -o ro cgroup /sys/fs/cgroup
mount -t tmpfs tmpfs /run
ip link set lo up
exec setpriv --bounding-set -all,{",".join("+" + cap for cap in CAPS.split())} "$@"
"""


@pytest.fixture
def cluster(open_directory):
    """The directory of a new cluster of databases, which its owner can reach."""
    need(INITDB is not None, "PostgreSQL: sh vagrant/provision.sh setup")
    place = open_directory / f"image-{os.getpid()}"
    place.mkdir()
    shutil.chown(place, "postgres", "postgres")
    owner = {"user": "postgres", "group": "postgres", "cwd": "/"}
    command = [INITDB, "-D", place / "data", "-A", "trust", "--no-sync"]
    subprocess.run(command, check=True, capture_output=True, **owner)
    with (place / "data/postgresql.conf").open("a") as file:
        file.write(f"listen_addresses = ''\nunix_socket_directories = '{place}'\nfsync = off\n")
    yield place
    shutil.rmtree(place)


@pytest.mark.slow
@pytest.mark.timing
def test_image_starts_in_order_and_stops_within_the_docker_timeout(
    masters, cluster, make_init_program
):
    text = (IMAGE / "app.ini").read_text()
    # Unlike the image, this host may have several versions.
    text = text.replace("/usr/lib/postgresql/*", f"{INITDB.parents[1]}*")
    text = text.replace("/etc/postgresql/*/main", str(cluster / "data"))
    text = text.replace("chdir = /app", f"chdir = {cluster}/app")
    shutil.copytree(IMAGE / "app", cluster / "app")
    path = masters.write(text)
    image = (IMAGE / "Containerfile").read_text()
    entry = re.search(r'ENTRYPOINT \["lowsuper-init", (.*), "lowsuper"', image)
    options = [word.strip('"') for word in entry[1].split(", ")]
    spaces = ("--mount-proc", "--ipc", "--uts", "--net", "--cgroup")
    prefix = (
        "unshare",
        "--pid",
        "--fork",
        "--kill-child",
        *spaces,
        "sh",
        "-c",
        ENGINE,
        "sh",
        make_init_program("installed"),
        *options,
    )
    master = masters.launch(str(path), prefix=prefix, env={"PGHOST": str(cluster)})
    master.wait_ready()
    starts = re.findall(r"(?m)^lowsuper: (\w+): started", master.text)
    assert starts[:2] == ["postgresql", "migrate"]
    assert set(starts[2:]) == {"worker", "web"}
    began = time.monotonic()
    # Send SIGTERM to PID 1 of the container, as `docker stop` does.
    (first,) = children_of(master.pid)
    os.kill(first, 15)
    assert master.wait() == 0, master.text
    assert time.monotonic() - began < 10
    ends = re.findall(r"(?m)^lowsuper: (\w+): pid \d+ .*stop completed", master.text)
    assert ends[-1] == "postgresql"
    assert "database system is shut down" in master.text
