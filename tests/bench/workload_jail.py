"""Jails

Each program creates PID, mount, UTS, IPC and network namespaces without a network link, runs a
static ``true`` in them, and removes them. The values are medians of 20 runs.
"""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from lowsuper.linux import mount
from tests.bench.workload import Table
from tests.support.hosts.images import build_image
from tests.support.hosts.jails import make_root

ROUNDS = 20
DIRECTORY, IMAGE = "From a directory, ms", "From a cached image, ms"
PEERS = ("systemd-nspawn", "podman", "bwrap")


def list_commands(directory: Path) -> Iterator[tuple[str, str, str]]:
    """Create the root and the image, and yield the row, column and command of each variant."""
    root = make_root(directory / "root")
    for name in ("dev", "proc", "run", "sys", "usr", "var"):
        (root / name).mkdir()
    (root / "etc/os-release").write_text("ID=test\n")
    lowsuper = Path(sys.executable).with_name("lowsuper")
    common = "[uwsgi]\nnamespace-net = true\nattach-control-daemon = busybox true\n"
    (directory / "root.ini").write_text(f"{common}namespace = {root}\n")
    yield DIRECTORY, "lowsuper", f"{lowsuper} root.ini"
    nspawn = "systemd-nspawn -q --register=no --keep-unit --private-network --as-pid2 --pipe"
    yield DIRECTORY, "nspawn", f"{nspawn} -D {root} busybox true"
    podman = (
        f"podman --root {directory}/store --runroot {directory}/podman --tmpdir {directory}/libpod"
        " --storage-driver overlay --runtime runc --cgroup-manager cgroupfs --events-backend none"
    )
    podman_run = f"{podman} run --rm --network none --ulimit nofile=1024 --ulimit nproc=1024"
    yield DIRECTORY, "podman", f"{podman_run} --rootfs {root} busybox true"
    bwrap = "bwrap --unshare-pid --unshare-uts --unshare-ipc --unshare-net"
    yield DIRECTORY, "bubblewrap", f"{bwrap} --bind {root} / --proc /proc --dev /dev busybox true"
    if not (shutil.which("skopeo") and shutil.which("umoci")):
        return
    build_image(directory / "image.tar")
    image = "oci-archive:image.tar"
    text = f"{common}namespace-image = {image}\nimage-dir = {directory}/images\n"
    (directory / "image.ini").write_text(text)
    yield IMAGE, "lowsuper", f"{lowsuper} image.ini"
    if shutil.which("podman"):
        image_id = run(f"{podman} pull -q {image}", directory).split()[-1]
        yield IMAGE, "podman", f"{podman_run} --pull never {image_id} busybox true"


def run(command: str, directory: Path) -> str:
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(
        command.split(),
        cwd=directory,
        env={"PATH": os.environ["PATH"], "LOWSUPER_RUNTIME_DIR": str(directory / "run")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"{command} exited with {done.returncode}: {done.stderr}")
    return done.stdout


def measure(quick: bool) -> Iterator[Table]:
    mount.unshare(mount.NEWNS)  # podman and systemd-nspawn leave mounts behind
    mount.make_private("/")
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        directory = Path(name)
        samples = {
            variant: []
            for variant in list_commands(directory)
            if shutil.which(variant[2].split()[0])
        }
        try:
            for _ in range(1 + (1 if quick else ROUNDS)):
                for (_, _, command), times in samples.items():
                    began = time.perf_counter()
                    run(command, directory)
                    times.append((time.perf_counter() - began) * 1000)
        finally:
            for path in reversed(list(mount.list_mounts())):
                if path.startswith(f"{directory}/"):
                    mount.detach(path)
        versions = [run(f"{each} --version", directory) for each in filter(shutil.which, PEERS)]
    rows: dict[str, dict[str, float]] = {}
    for (row, column, _), times in samples.items():
        rows.setdefault(row, {})[column] = statistics.median(times[1:])  # the first fills caches
    note = ", ".join(text.splitlines()[0] for text in versions)
    yield Table("Start, run and remove a jail", rows, "lowsuper", note and f"Versions: {note}.")
