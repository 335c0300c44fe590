"""A master works with site hooks, unusual installations and Python's development tools."""

from __future__ import annotations

import pstats
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from coverage import CoverageData

from tests.support.hosts.jails import PatchedMaster
from tests.support.masters import PROGRAM, ROOT, RUNTIME, Master, is_alive, needs_root
from tests.support.polling import DEADLINE
from tests.support.ports import free_port

SCRIPT = Path(sys.executable).with_name("lowsuper")
DAEMON = "[daemon:a]\ncommand = /bin/sleep 1000\n"
THREAD = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()\n"


@pytest.fixture
def hook(tmp_path):
    """The environment of a Python that starts a thread before the program."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(THREAD)
    return {"PYTHONPATH": f"{tmp_path}/site"}


def launch(masters, program, *arguments, **keywords):
    kind = type("CustomMaster", (Master,), {"program": program})
    return masters.adopt(kind(*arguments, cwd=masters.directory, **keywords))


def ask(masters, *words):
    env = {RUNTIME: str(masters.runtime)}
    subprocess.run([*PROGRAM, *words], env=env, check=True, timeout=DEADLINE)


def describe_jail(root):
    """Return the options of a jail that uses the host's programs."""
    for name in ("usr", "proc", "dev"):
        (root / name).mkdir(parents=True)
    for name in ("bin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    return f"namespace = {root}\nnamespace-keep-mount = ro:/usr\n"


@needs_root
def test_jail_has_the_standard_modules_of_this_interpreter(masters, tmp_path):
    master = masters.start(
        f"[lowsuper]\n{describe_jail(tmp_path / 'root')}"
        "[daemon:job]\ncommand = /bin/true\nevery = 1s\njitter = 100ms\n"
        "[daemon:nightly]\ncommand = /bin/true\nat = 0 3 * * *\n"
        "[daemon:web]\ncommand = echo up; exec sleep 1000\nready = log:u.\n"
    )
    master.wait_started("job")
    ask(masters, "restart", "web")
    assert master.stop() == 0
    master.expect_silence("Error")


def test_reexec_keeps_daemons_and_signals_with_another_thread(masters, hook):
    master = masters.start(DAEMON, env=hook)
    pid = master.pid_of("a")
    ask(masters, "reexec")
    assert is_alive(pid)
    assert master.stop() == 0
    assert not is_alive(pid)


@pytest.mark.parametrize("is_jailed", [False, pytest.param(True, marks=needs_root)])
def test_signals_reach_a_master_with_another_thread(masters, hook, tmp_path, is_jailed):
    jail = describe_jail(tmp_path / "root") if is_jailed else ""
    master = masters.start(f"[lowsuper]\n{jail}{DAEMON}", env=hook)
    assert len([*Path(f"/proc/{master.pid}/task").iterdir()]) == 2
    master.signal(signal.SIGHUP)
    master.wait_started("a")
    assert master.stop() == 0


def test_run_sees_the_exit_of_its_command_with_another_thread(masters, hook):
    master = masters.launch("run", str(masters.write(DAEMON)), "--", "sh", "-c", "exit 7", env=hook)
    assert master.wait() == 7


@pytest.mark.slow
@pytest.mark.parametrize("place", ["user site", "environment"])
def test_helper_finds_the_packages_of_its_master_and_no_others(masters, tmp_path, place):
    options = ("--without-pip", "--system-site-packages")  # which enables the user site
    subprocess.run([sys.executable, "-m", "venv", *options, tmp_path / "environment"], check=True)
    site = tmp_path / place / f"lib/python{sysconfig.get_python_version()}/site-packages"
    site.mkdir(parents=True, exist_ok=True)
    (site / "all.pth").write_text(f"{ROOT}\n{sysconfig.get_path('platlib')}\n{THREAD}")
    (tmp_path / "app").mkdir()
    for directory in (tmp_path, tmp_path / "app"):  # only the helper imports this module
        (directory / "prctl.py").write_text("raise SystemExit(1)")
    file = masters.write(
        f"[lowsuper]\nlegion = jobs 127.0.0.1:{free_port()} 1 aes-256-gcm:{'secret' * 6}\n"
        f"legion-node = jobs 127.0.0.1:{free_port()}\nlegion-quorum = jobs 1\n"
        f"legion-freq = 1\nlegion-tolerance = 3\n{DAEMON}legion = jobs\nstop_timeout = 200ms\n"
    )
    env = {"PYTHONUSERBASE": f"{tmp_path}/user site", "PYTHONPATH": f"{tmp_path}/app"}
    master = launch(masters, (tmp_path / "environment/bin/python", "-m", "lowsuper"), file, env=env)
    master.wait_started("a")
    assert master.stop() == 0


def test_profile_is_written(masters, tmp_path):
    program = (sys.executable, "-m", "cProfile", "-o", "profile", SCRIPT)
    assert launch(masters, program, masters.write(DAEMON)).wait_ready().stop() == 0
    assert "run_once" in pstats.Stats(f"{tmp_path}/profile").get_stats_profile().func_profiles


@pytest.mark.slow
def test_coverage_includes_forked_workers(masters, tmp_path):
    program = (sys.executable, "-m", "coverage", "run", f"--rcfile={ROOT}/pyproject.toml", SCRIPT)
    master = launch(masters, program, masters.write(DAEMON)).wait_ready()
    masters.write(f"{DAEMON}env = A=b\n")
    ask(masters, "apply")
    assert master.stop() == 0
    covered = []
    for file in tmp_path.glob(".coverage.*"):
        data = CoverageData(str(file))
        data.read()
        covered += data.lines(f"{ROOT}/lowsuper/check/changes.py") or ()
        data.close()
    assert covered


def test_quit_in_the_debugger_ends_the_master(masters, tmp_path):
    script = "from lowsuper.master.signals import SignalReceiver\n"
    script += (
        f"SignalReceiver._on_signal = lambda _, x: x.signo == {signal.SIGTERM} and breakpoint()"
    )
    (tmp_path / "input").write_text("quit\ny\n")
    with (tmp_path / "input").open() as stdin:
        master = PatchedMaster(script, str(masters.write(DAEMON)), cwd=tmp_path, stdin=stdin)
    assert masters.adopt(master).wait_ready().stop() == 1
