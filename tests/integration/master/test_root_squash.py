"""A `chdir` that only the daemon's user can enter, as on NFS with root_squash."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.masters import PROGRAM, needs_root

pytestmark = needs_root

SQUASHED = ("setpriv", "--bounding-set", "-dac_override,-dac_read_search")
USER, OTHER = 1, 2


@pytest.fixture
def tmp_path():
    """Unlike pytest's directory, this one is open to the daemon's user."""
    with tempfile.TemporaryDirectory() as path:
        os.chmod(path, 0o755)
        yield Path(path)


@pytest.fixture
def home(masters):
    home = masters.directory / "home"
    (home / "app").mkdir(parents=True)
    (home / "closed").mkdir(0o700)
    os.chown(home / "closed", OTHER, OTHER)
    for directory in (home, home / "app"):
        (directory / "run").write_text("#!/bin/sh\necho $(id -u) in $(pwd -P); exec sleep 1000\n")
        for path in (directory, directory / "run"):
            os.chown(path, USER, USER)
            path.chmod(0o750)
    for name, owner in (("own", USER), ("foreign", OTHER)):
        (home / name).symlink_to("app")
        os.lchown(home / name, owner, owner)
    (masters.directory / "current").symlink_to("home")
    return home


def check_and_begin(masters, keys):
    text = f"[lowsuper]\nedition = 2\n[daemon:web]\ncommand = ./run\nuid = {USER}\n{keys}\n"
    command = [*SQUASHED, *PROGRAM, "check", masters.write(text)]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    return checked, masters.begin(text, prefix=SQUASHED)


@pytest.mark.parametrize(
    "keys",
    [
        "chdir = home/own",
        pytest.param("chdir = home", marks=pytest.mark.slow),
        pytest.param("release = current", marks=pytest.mark.slow),
    ],
)
def test_directory_is_entered_as_the_user(masters, home, keys):
    commands = "pre_start = test -e run\nready = exec:test -e run"
    checked, master = check_and_begin(masters, f"{keys}\n{commands}")
    assert checked.returncode == 0, checked.stdout
    master.wait_output(f"{USER} in {home}")
    assert masters.run("start", "web").returncode == 0


@pytest.mark.parametrize(
    "keys",
    [
        "chdir = home/foreign",
        pytest.param("chdir = home/closed", marks=pytest.mark.slow),
        pytest.param("chdir = home/missing", marks=pytest.mark.slow),
        pytest.param("chdir = home\npre_start = +true", marks=pytest.mark.slow),
        pytest.param("release = home/own", marks=pytest.mark.slow),  # it cannot be pinned
    ],
)
def test_check_and_start_refuse_the_same_directories(masters, home, keys):
    checked, master = check_and_begin(masters, keys)
    assert checked.returncode == 78, checked.stdout
    master.wait_event("StartFailed", name="web")
