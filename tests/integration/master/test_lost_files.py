"""Each long-lived process goes on when another release has replaced its modules."""

from __future__ import annotations

import compileall
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from lowsuper.archive import FILE_NAME
from tests.support.hosts.jails import make_root
from tests.support.installed import install_with_archive
from tests.support.masters import ROOT, RUNTIME, needs_root
from tests.support.releases import install_release

DAEMON = "[daemon:d]\ncommand = echo hello; sleep 1000\nlog = ring:64k\n"
FAILURE = "Traceback|internal error|another release|No module named"


@pytest.fixture(params=["archive", "files"])
def release(request, tmp_path, tmp_path_factory):
    if request.param == "files":
        release = install_release(ROOT, tmp_path / "release")
        compileall.compile_file(release.packages / "lowsuper/commands/errors.py", quiet=1)
        return release
    return install_with_archive(tmp_path / "release", tmp_path_factory)


def replace_modules(release):
    package = release.packages / "lowsuper"
    modules = list(package.rglob("*.py"))
    shutil.rmtree(package)
    for module in modules:
        module.parent.mkdir(parents=True, exist_ok=True)
        module.write_text("raise SystemExit('of another release')\n")


def launch(masters, release, *arguments):
    env = {RUNTIME: str(masters.runtime)}
    return masters.adopt(release.master(*arguments, cwd=masters.directory, env=env))


@pytest.mark.parametrize("is_jailed", [False, pytest.param(True, marks=needs_root)])
def test_master_and_its_workers(masters, release, tmp_path, is_jailed):
    options = f"namespace = {make_root(tmp_path / 'root')}\n" if is_jailed else ""
    master = launch(masters, release, str(masters.write(options + DAEMON))).wait_ready()
    replace_modules(release)
    masters.write(f"{options}{DAEMON}ready = log:hello\n")
    for words in ("apply", "wait d", "why d", "logs d", "restart d"):
        done = masters.run(*words.split())
        assert done.returncode == 0, done.stderr
    assert master.stop() == 0
    master.expect_silence(FAILURE)


def test_front_of_run(masters, release):
    """The removal of the run directory needs a module of its own."""
    path = masters.write(f"{DAEMON}pre_start = touch %(run-dir)/file\n")
    command = ("sh", "-c", "echo waiting; exec sleep 1000")
    front = launch(masters, release, "run", str(path), "--", *command)
    front.wait_output("waiting")
    replace_modules(release)
    front.signal(signal.SIGTERM)
    assert front.wait() == 128 + signal.SIGTERM
    front.expect_silence(FAILURE)


@pytest.mark.parametrize(("words", "line"), [("events", "d"), ("logs -f d", "hello")])
def test_client_that_follows(masters, release, words, line):
    master = masters.start(DAEMON)
    client = launch(masters, release, *words.split())
    while not client.lines:  # `events` prints only what happens after it has connected
        assert masters.run("restart", "d").returncode == 0
        client.drain()
    client.wait_output(line)
    # Only the report of a failed request imports more, so look for its module.
    maps = Path(f"/proc/{client.pid}/maps").read_text()
    assert FILE_NAME in maps or "commands/__pycache__/errors." in maps
    replace_modules(release)
    master.kill_if_alive()
    client.wait()
    assert not re.search(FAILURE, client.text)


@needs_root
@pytest.mark.slow
def test_agent_of_a_legion(legion, masters, release):
    nodes = []
    for number in (1, 2):
        path = masters.write(legion.configure(number, valor=number), f"node{number}.ini")
        place = legion.wire.places[number]
        node = release.master(str(path), cwd=masters.directory, prefix=place.prefix)
        legion.nodes[number] = masters.adopt(node).wait_ready()
        nodes.append(node)
    legion.journal.wait(1)
    replace_modules(release)
    legion.start(3, valor=1)
    assert nodes[1].stop() == 0
    legion.journal.wait(2)
    assert nodes[0].stop() == 0
    assert legion.nodes[3].stop() == 0
    for node in nodes:
        node.expect_silence(FAILURE)


@pytest.mark.parametrize("damage", ["none", "missing", "truncated"])
def test_edited_module_is_used_after_its_file_is_gone(masters, tmp_path, tmp_path_factory, damage):
    release = install_with_archive(tmp_path / "release", tmp_path_factory)
    archive = release.packages / "lowsuper" / FILE_NAME
    with (archive.parent / "probes/runner.py").open("a") as file:
        file.write("print('edited', flush=True)\n")
    if damage == "missing":
        archive.unlink()
    master = launch(masters, release, str(masters.write(DAEMON))).wait_ready()
    master.wait_idle()
    maps = Path(f"/proc/{master.pid}/maps").read_text()
    assert maps.count(FILE_NAME) == (damage != "missing")
    if damage == "truncated":
        archive.write_bytes(b"")
    else:
        replace_modules(release)
    masters.write(f"{DAEMON}ready = log:hello\n")
    assert masters.run("apply").returncode == 0
    master.wait_output("edited")
    assert master.stop() == 0


def test_libraries_are_pinned_before_the_archive_is_checked(tmp_path, tmp_path_factory):
    """The archive already survives its removal, whereas a library needs its file until then."""
    release = install_with_archive(tmp_path / "release", tmp_path_factory)
    (release.packages / "lowsuper/probes/runner.py").write_text("")
    script = (
        f"import sys; sys.path.insert(0, {str(release.packages)!r})\n"
        "from lowsuper.importer import FINDER\n"
        "from lowsuper.linux.loading.module_files import pin_in_steps\n"
        "steps = pin_in_steps(is_client=False)\n"
        "next(_ for _ in steps if not FINDER.archive.is_complete)\n"
        "assert 'cronsim' in FINDER.pinned\n"
    )
    subprocess.run([sys.executable, "-c", script], check=True, cwd=tmp_path)
