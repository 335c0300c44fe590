"""The spare process, which is prepared in advance to speed up a restart."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import (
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
    path.unlink()
    os.kill(master.pid_of(name), signal.SIGKILL)
    return master.wait_started(name), shown(path)


def test_spare_process_reflects_later_changes(masters):
    """Changes that need no reload take effect, such as a symlink or an environment file."""
    for release in ("1", "2"):
        (masters.directory / release).mkdir()
    link, variables = masters.directory / "current", masters.directory / "variables"
    link.symlink_to("1")
    variables.write_text("RELEASE=1\n")
    master = masters.start(
        daemon("plain", "umask = 027")
        + daemon("linked", "chdir = {T}/current")
        + daemon("same", "envfile = {T}/variables")
        + daemon("changed", "envfile = {T}/variables")
    )
    names = ("plain", "linked", "same", "changed")
    first = {name: shown(masters.directory / f"{name}.shown") for name in names}
    plain, linked, same, changed = wait_spares(master, *names)

    os.kill(plain, signal.SIGTERM)  # blocked in the spare, and must not reach the daemon
    pid, found = crash(masters, master, "plain")
    assert pid == found["pid"] == found["sid"] == plain
    for key in ("ppid", "cwd", "umask", "env", "nofile"):
        assert found[key] == first["plain"][key], key
    assert found["fds"].keys() == first["plain"]["fds"].keys()
    for key in ("SigBlk", "SigIgn", "SigPnd", "ShdPnd", "CapEff"):
        assert found["status"][key] == first["plain"]["status"][key], key
    assert is_alive(plain)

    link.unlink()
    link.symlink_to("2")
    pid, found = crash(masters, master, "linked")
    assert (pid, found["cwd"]) == (linked, str(masters.directory / "2"))

    assert crash(masters, master, "same")[0] == same
    variables.write_text("RELEASE=2\n")
    pid, found = crash(masters, master, "changed")
    assert pid != changed
    assert found["env"]["RELEASE"] == "2"
    wait_gone(changed)
    assert master.stop() == 0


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


def test_reload_and_kill_discard_the_spare(masters):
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
