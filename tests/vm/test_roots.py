"""An appliance with two root file systems: an unhealthy update is rolled back."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from machine import on_demand
from qemu import PROCESSOR, QUICK

pytestmark = on_demand

ROOT = Path(__file__).parents[2]
PROGRAM = ROOT / "vagrant/appliance/appliance.py"
MORE = """
[machine]
mount = tmp:/etc/dropbear:tmpfs:mode=700

[daemon:update]
command = update-root confirm ssh web
type = oneshot
env = UPDATE_TIMEOUT=3s
env = UPDATE_SETTLE=1
"""
INSTALL = """
set -ex
exec 2>&1
cd /tmp
before=$(update-root status)
seq 50000 >image
update-root install missing && exit 1
echo other | sha256sum >image.sha256
update-root install image && exit 1
test "$(update-root status)" = "$before"
sha256sum image >image.sha256
update-root install image
update-root status | grep -q new
head -c 1000 image | update-root install --sha256 "$(cut -c -64 image.sha256)" - && exit 1
test "$(update-root status)" = "$(echo "$before" | head -n 1)" # the overwritten root is no fallback
rm image.sha256
update-root install image 2>&1 | grep warning
update-root status | grep -q new
head -c "$(stat -c %s image)" /dev/vdc | cmp - image
echo passed
"""
"""Only a verified image is scheduled, with BusyBox's tools and a real block device."""

TIMEOUT = 900.0
"""Seconds allowed for two boots on a busy host."""

UPDATES = {
    "good": (lambda text: f"{text}; new", "in use: b; good: b"),
    "a daemon fails": (
        lambda text: text.replace("busybox httpd", "false"),
        "in use: a; good: a; the other one: failed",
    ),
    "the master fails": (lambda _: "[machine", "in use: a; good: a; the other one: failed"),
    "no file system": (None, "in use: a; good: a; the other one: failed"),
}
"""Each update's change to the configuration, and the final output of `update-root status`."""

REASONS = {"a daemon fails": "web", "the master fails": "init.ini:1", "no file system": "mounted"}
"""A part of what the old root logs after each rollback."""


def run_command(directory: Path, command: str) -> str:
    """Run a command in the appliance; return its output, or "" if it is unreachable."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        return subprocess.run(
            [sys.executable, PROGRAM, "ssh", "--output", directory, command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            timeout=180,
            check=False,
        ).stdout
    return ""


@pytest.fixture(scope="session")
def built(images, tmp_path_factory):
    """Return the directory of an appliance, and its configuration."""
    directory = tmp_path_factory.mktemp("appliance")
    config = directory / "appliance.ini"
    config.write_text((ROOT / "lowsuper/examples/appliance.ini").read_text() + MORE)
    build = [sys.executable, PROGRAM, "build", "--roots", "--output", directory, config]
    subprocess.run(build, check=True, capture_output=True)
    return directory, config.read_text()


@pytest.mark.parametrize("update", UPDATES)
def test_update_is_tried_once_and_kept_only_if_healthy(built, tmp_path, update):
    directory, text = built
    change, expected = UPDATES[update]
    # Reproduce the state after `update-root install`.
    (directory / "root.record").write_bytes(b"a b new".ljust(511) + b"\n" + bytes(1 << 19))
    shutil.copyfile(directory / "root", directory / "root.a")
    if change:
        shutil.copyfile(directory / "root", directory / "root.b")
        (tmp_path / "init.ini").write_text(change(text))
        (tmp_path / "commands").write_text(
            f"cd /etc/lowsuper\nrm init.ini\nwrite {tmp_path}/init.ini init.ini\n"
        )
        edit = ["debugfs", "-w", "-f", tmp_path / "commands", directory / "root.b"]
        subprocess.run(edit, check=True, capture_output=True)
    else:
        (directory / "root.b").write_bytes(b"x" * (1 << 20))
    run = [sys.executable, PROGRAM, "run", "--output", directory, f"--append={QUICK}"]
    run += ["--qemu=-cpu", f"--qemu={PROCESSOR}"]
    with (
        (tmp_path / "console").open("wb") as console,
        subprocess.Popen(run, stdin=subprocess.DEVNULL, stdout=console, stderr=console) as process,
    ):
        try:
            deadline = time.monotonic() + TIMEOUT
            while expected not in (output := run_command(directory, "update-root status")):
                assert time.monotonic() < deadline, output + (tmp_path / "console").read_text()
                time.sleep(3)  # there is no event to wait for
            if update in REASONS:
                assert REASONS[update] in run_command(directory, "grep 'rolled back' /data/log")
            if update == "good":
                assert run_command(directory, INSTALL).endswith("\npassed\n")
        finally:
            process.terminate()  # also terminates QEMU
