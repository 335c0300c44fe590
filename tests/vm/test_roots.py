"""An appliance with two root file systems: an update that is not well goes away by itself."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from machine import on_demand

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
TIMEOUT = 400.0
"""Seconds that two boots may take, and what they wait for."""

UPDATES = {
    "good": (lambda text: f"{text}; new", "in use: b; good: b"),
    "a daemon is not well": (
        lambda text: text.replace("busybox httpd", "false"),
        "in use: a; good: a; the other one: failed",
    ),
    "no master stays up": (lambda _: "[machine", "in use: a; good: a; the other one: failed"),
    "no file system": (None, "in use: a; good: a; the other one: failed"),
}
"""What an update does with the configuration, and what is used in the end."""


def ask(directory: Path, command: str) -> str:
    """Run a command in the appliance; return its output, or "" if it is unreachable."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        return subprocess.run(
            [sys.executable, PROGRAM, "ssh", "--output", directory, command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            timeout=60,
            check=False,
        ).stdout
    return ""


@pytest.fixture(scope="module")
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
    run = [sys.executable, PROGRAM, "run", "--output", directory]
    with (
        (tmp_path / "console").open("wb") as console,
        subprocess.Popen(run, stdin=subprocess.DEVNULL, stdout=console, stderr=console) as process,
    ):
        try:
            ends = time.monotonic() + TIMEOUT
            while expected not in (said := ask(directory, "update-root status")):
                assert time.monotonic() < ends, said + (tmp_path / "console").read_text()
                time.sleep(1)  # there is no event to wait for
        finally:
            process.terminate()  # also terminates QEMU
