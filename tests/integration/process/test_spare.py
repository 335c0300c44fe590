"""The spare process, which is prepared in advance to speed up a restart."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import (
    Master,
    children_of,
    cmdline_of,
    has_cgroups,
    is_alive,
    name_of,
    need,
    shown,
    wait_gone,
)
from tests.support.polling import attempts


@pytest.fixture(autouse=True)
def _cgroups():
    need(has_cgroups(), "cgroup v2")


def daemon(name, *lines):
    command = f"command = {{D}}/show.py {{T}}/{name}.shown"
    return "\n".join((f"[daemon:{name}]", command, "quick_restart = true", *lines, ""))


def find_spares(master):
    """Return the pids of the spare processes, by daemon."""
    found = {}
    for pid in children_of(master.pid):
        words = cmdline_of(pid).split("\0")
        if words[0] == "lowsuper-spare" and name_of(pid) == "lowsuper-spare":
            found[words[2]] = pid
    return found


def cgroup_of(pid):
    return Path(f"/proc/{pid}/cgroup").read_text()


def wait_spares(master, *names, besides=()):
    """Wait for the spare processes of these daemons; return their pids in the same order."""
    for _ in attempts(lambda: f"{find_spares(master)}\n{master.text}", interval=0.05):
        found = find_spares(master)
        if found.keys() >= {*names} and not {*besides} & {*found.values()}:
            break
    return [found[name] for name in names]


def crash(masters, master, name):
    """Kill a daemon; return the pid and the self-description of the next instance."""
    path = masters.directory / f"{name}.shown"
    shown(path)
    path.unlink()
    os.kill(master.pid_of(name), signal.SIGKILL)
    return master.wait_started(name), shown(path)


def start_with_spare(masters, *lines):
    """Start the daemon "one"; return the master, the daemon's self-description and its spare."""
    master = masters.start(daemon("one", *lines))
    return master, shown(masters.directory / "one.shown"), *wait_spares(master, "one")


@pytest.mark.slow
def test_spare_becomes_a_daemon_like_the_first(masters):
    master, first, spare = start_with_spare(masters, "umask = 027")
    os.kill(spare, signal.SIGTERM)  # blocked in the spare, and must not reach the daemon
    pid, found = crash(masters, master, "one")
    assert pid == found["pid"] == found["sid"] == spare
    for key in ("ppid", "cwd", "umask", "env", "nofile"):
        assert found[key] == first[key], key
    assert found["fds"].keys() == first["fds"].keys()
    for key in ("SigBlk", "SigIgn", "SigPnd", "ShdPnd", "CapEff"):
        assert found["status"][key] == first["status"][key], key
    assert is_alive(spare)
    assert master.stop() == 0


def test_spare_follows_a_link_that_has_changed(masters):
    for release in ("1", "2"):
        (masters.directory / release).mkdir()
    (link := masters.directory / "current").symlink_to("1")
    master, _, spare = start_with_spare(masters, "chdir = {T}/current")
    link.unlink()
    link.symlink_to("2")
    pid, found = crash(masters, master, "one")
    assert (pid, found["cwd"]) == (spare, str(masters.directory / "2"))


@pytest.mark.slow
@pytest.mark.parametrize(("release", "is_used"), [("1", True), ("2", False)])
def test_spare_is_used_only_if_its_environment_file_is_unchanged(masters, release, is_used):
    (variables := masters.directory / "variables").write_text("RELEASE=1\n")
    master, _, spare = start_with_spare(masters, "envfile = {T}/variables")
    variables.write_text(f"RELEASE={release}\n")
    pid, found = crash(masters, master, "one")
    assert (pid == spare, found["env"]["RELEASE"]) == (is_used, release)
    if not is_used:
        wait_gone(spare)


@pytest.mark.slow
def test_spare_is_invisible(masters):
    gate = masters.directory / "gate"
    os.mkfifo(gate)
    master = masters.start(
        "[lowsuper]\nexit-when-done = true\n[daemon:one]\nquick_restart = true\n"
        "restart = on-failure\ncommand = sh -c 'read line < {T}/gate'\n"
    )
    (spare,) = wait_spares(master, "one")
    pid = master.pid_of("one")
    assert cgroup_of(spare) != cgroup_of(pid)
    with Client(socket_of(masters)) as client:
        assert client.daemon("one")["pid"] == pid
        client.done("reexec")
    wait_gone(spare)
    (spare,) = wait_spares(master, "one")
    gate.write_text("\n")
    assert master.wait() == 0
    assert not is_alive(spare)


EARLY_SPARES = """
import sys
from lowsuper.cli import main
from lowsuper.process import spare
spare.MIN_UPTIME //= 4
sys.exit(main(sys.argv[1:]))
"""
"""A master that prepares its spares sooner."""


@pytest.mark.slow
def test_reload_and_kill_discard_the_spare(masters, monkeypatch):
    monkeypatch.setattr(Master, "program", (sys.executable, "-c", EARLY_SPARES))
    master = masters.start(daemon("one") + "[lowsuper]\nenv = A=1\n")
    (spare,) = wait_spares(master, "one")
    os.kill(spare, signal.SIGKILL)
    wait_gone(spare)
    pid, _ = crash(masters, master, "one")
    assert pid != spare
    (spare,) = wait_spares(master, "one")
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadStarted")
    wait_gone(spare)
    wait_spares(master, "one")
    assert master.stop() == 0


def test_spare_dies_with_the_master(masters):
    master = masters.start(daemon("one"))
    (spare,) = wait_spares(master, "one")
    master.kill()
    wait_gone(spare)


@pytest.mark.parametrize("line", ["", "quick_restart = false"])
def test_daemon_that_never_died_has_no_spare(masters, line):
    text = f"[daemon:one]\ncommand = sleep 1000\n{line}\n"
    master = masters.start(text + daemon("two"))
    wait_spares(master, "two")
    assert find_spares(master).keys() == {"two"}
    assert master.stop() == 0
