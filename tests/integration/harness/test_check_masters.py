"""The check of the running masters with which `provision.sh install` begins an upgrade."""

from __future__ import annotations

import os
import runpy
import subprocess
import sys

import pytest

from lowsuper.control.discovery import RUNTIME_DIR_VARIABLE, RunningMaster
from tests.support.masters import ROOT, needs_root

SCRIPT = ROOT / "vagrant/provision/check_masters.py"
CONFIG = """[lowsuper]
edition = 2
chdir = work
{options}
[daemon:web]
command = sleep 1000
chdir = $(WEB_HOME)
"""


def check(runtime, *pids):
    command = [sys.executable, "-I", SCRIPT, *map(str, pids)]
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


@needs_root
@pytest.mark.parametrize("arguments", [(), ("run",), ("--ini=lowsuper.ini",)])
def test_file_is_found_however_it_was_named(masters, tmp_path, arguments):
    (tmp_path / "work").mkdir()
    path = tmp_path / "lowsuper.ini"
    path.write_text(CONFIG.format(options="uid = nobody"))
    env = {"WEB_HOME": "/"} | ({} if arguments else {"LOWSUPER_INI": str(path)})
    masters.launch(*arguments, cwd=tmp_path, env=env).wait_ready()
    result = check(masters.runtime)
    assert result.returncode == 0, result.stderr

    path.write_text(path.read_text() + "pre_start = true | true\n")
    assert "lowsuper.ini:8" in check(masters.runtime).stderr


@pytest.fixture
def script():
    return runpy.run_path(str(SCRIPT))


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("boot", "/etc/init.ini"),
        ("boot --strict", "/etc/init.ini --strict"),
        ("boot /etc/other.ini", "/etc/other.ini"),
    ],
)
def test_boot_has_its_own_default_file(script, given, expected):
    command = ["python3", "/bin/lowsuper", *given.split()]
    assert script["find_arguments"](command, "/etc/init.ini") == expected.split()


@pytest.mark.parametrize("word", ["-", "--ini=-", "/dev/fd/63", "--ini=/dev/stdin"])
def test_stream_is_not_read_again(script, word):
    assert script["reads_stream"](["shop.ini", word])
    assert not script["reads_stream"](["shop.ini", "--logto", "/dev/fd/2"])


@needs_root
def test_inherited_lock_of_root_does_not_make_the_check_roots(script, tmp_path):
    with (tmp_path / "cron.lock").open("w") as lock:
        process = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=lock, user=65534)
    with process:
        start = script["read_start"](RunningMaster("cron", process.pid, "/cron.ini", ""))
    assert start.uid == 65534
