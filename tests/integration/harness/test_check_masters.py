"""The check of the running masters with which `provision.sh install` begins an upgrade."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from lowsuper.control.discovery import RUNTIME_DIR_VARIABLE
from tests.support.masters import ROOT, needs_root

CONFIG = """[lowsuper]
edition = 2
chdir = work
{options}
[daemon:web]
command = sleep 1000
chdir = $(WEB_HOME)
"""


def check(runtime, *pids):
    command = [sys.executable, "-I", ROOT / "vagrant/provision/check_masters.py", *map(str, pids)]
    env = os.environ | {RUNTIME_DIR_VARIABLE: str(runtime)}
    return subprocess.run(command, cwd="/", env=env, capture_output=True, text=True, check=False)


@needs_root
@pytest.mark.parametrize("options", ["", "uid = nobody", "procname-master = shop"])
def test_file_is_checked_as_the_next_start_would_read_it(masters, tmp_path, options):
    (tmp_path / "work").mkdir()
    path = tmp_path / "shop.ini"
    path.write_text(CONFIG.format(options=options))
    master = masters.launch("shop.ini", cwd=tmp_path, env={"WEB_HOME": "/"}).wait_ready()
    result = check(masters.runtime)
    assert result.returncode == 0, result.stderr

    path.write_text(path.read_text() + "pre_start = true | true\n")
    for result in (check(masters.runtime), check(tmp_path / "other", master.pid)):
        assert result.returncode == 1
        assert "shop.ini:8" in result.stderr
