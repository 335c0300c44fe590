"""Test how lowsuper-init unmounts file systems at shutdown."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from guest import HERE

from lowsuper.process import spawn

INIT = Path(spawn.HELPER).with_name("lowsuper-init")


def make_disk(path):
    with path.open("wb") as file:
        file.truncate(32 << 20)
    subprocess.run(["mkfs.ext4", "-q", path], check=True)
    return ("-drive", f"file={path},format=raw,if=virtio")


def ask(*command):
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
def test_file_system_is_unmounted_cleanly_while_another_hangs(boot, tmp_path):
    whole = tmp_path / "whole"
    master = (HERE / "scenarios/unmount.py").read_text()
    options = [*make_disk(whole), *make_disk(tmp_path / "frozen")]
    guest = boot(
        "\n",
        "--deadline=30",
        "/master",
        init="/sbin/lowsuper-init",
        files={"/sbin/lowsuper-init": INIT, "/master": master},
        modules=["virtio_blk", "ext4", "loop"],
        options=options,
    )
    assert guest.wait_off() == "guest-shutdown", guest.text
    assert "left to lowsuper-init" in guest.text, guest.text
    assert "needs_recovery" not in ask("dumpe2fs", "-h", whole), guest.text
    assert ask("debugfs", "-R", "cat written", whole) == "all of it"
