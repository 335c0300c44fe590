"""The check of the running masters with which `provision.sh install` begins an upgrade."""

from __future__ import annotations

import fcntl
import os
import runpy
import subprocess
import sys

import pytest

from lowsuper.control.discovery import RUNTIME_DIR_VARIABLE
from lowsuper.linux import proc
from tests.support.masters import ROOT, needs_root

SCRIPT = ROOT / "vagrant/provision/check_masters.py"
INCOMPLETE = 3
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
    assert result.returncode == (INCOMPLETE if "procname" in options else 0), result.stderr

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


@needs_root
@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("edition = 2", 0),
        ("edition = 1", 0),
        ("edition = 2\nchdir = %(start-dir)", 0),
        ("edition = 2\nenv = A=%(start-dir)", INCOMPLETE),
        ("edition = 1\nchdir = work", INCOMPLETE),
        ("edition = 1\nchdir = /\nif-exists = more.ini\nini = more.ini\nendif =", INCOMPLETE),
        ("edition = 2\nenv = A=@(exec://echo a)", INCOMPLETE),
    ],
)
def test_nothing_passes_on_a_guess(masters, tmp_path, lines, expected):
    (tmp_path / "work").mkdir()
    path = tmp_path / "shop.ini"
    path.write_text(f"[lowsuper]\n{lines}\n[daemon:web]\ncommand = sleep 1000\n")
    masters.launch(str(path), cwd=tmp_path, env={"PWD": "/"}).wait_ready()
    result = check(masters.runtime)
    assert result.returncode == expected, result.stderr
    assert (f"lowsuper check --exec {path}" in result.stderr) == bool(expected)


@needs_root
def test_foreign_lock_file_says_nothing_about_a_master(masters, tmp_path):
    path = tmp_path / "shop.ini"
    path.write_text("[uwsgi]\nattach-daemon = sleep 1000\n")
    master = masters.launch(str(path)).wait_ready()
    path.write_text("[uwsgi]\nattach-daemon = sleep 1000\nuid = no-such-user\n")
    other = tmp_path / "other.lock"
    other.write_text(f"{master.pid} {proc.start_time(master.pid)}\n/gone.ini\nother\n")
    with other.open("r+") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=lock, user=65534) as process:
            result = check(masters.runtime, master.pid, process.pid)
    assert result.returncode == 1
    assert "shop.ini:3" in result.stderr
    assert f"process {process.pid}:" in result.stderr


@pytest.fixture
def script():
    return runpy.run_path(str(SCRIPT.with_name("check_start.py")))


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("/bin/lowsuper boot", "/etc/init.ini"),
        ("/bin/lowsuper boot --strict", "/etc/init.ini --strict"),
        ("/bin/lowsuper boot /etc/other.ini", "/etc/other.ini"),
        ("-I -m lowsuper a.ini", "a.ini"),
        ("/bin/uwsgi --chdir /srv/lowsuper a.ini", "--chdir /srv/lowsuper a.ini"),
    ],
)
def test_arguments_follow_the_program(script, given, expected):
    command = ["python3", *given.split()]
    assert script["find_arguments"](command, "/etc/init.ini") == expected.split()


@pytest.mark.parametrize("word", ["-", "--ini=-", "/dev/fd/63", "--ini=/dev/stdin"])
def test_stream_is_not_read_again(script, word):
    start = script["Start"]([], {}, "/", "", "root", has_dropped=False)
    assert script["find_obstacle"](start, ["shop.ini", word])
    assert not script["find_obstacle"](start, ["shop.ini", "--logto", "/dev/fd/2"])
