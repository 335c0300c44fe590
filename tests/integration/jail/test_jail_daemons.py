"""Test that daemons in a jail have the same logs, cgroups and commands as other daemons."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

import lowsuper
from tests.support.control import Client, wait_listening
from tests.support.events import JAIL_RELOADING
from tests.support.hosts.jails import PatchedMaster, find_jail_init, make_root
from tests.support.live.descriptors import read_idle_fds
from tests.support.masters import (
    DEADLINE,
    Master,
    has_cgroups,
    need,
    needs_root,
    wait_file,
    wait_text,
)

pytestmark = needs_root

# The host may have no controllers. tests/vm/test_limits.py tests the enforcement.
WITHOUT_CONTROLLER = """
from lowsuper.config.daemon import cgroups
from lowsuper.core.spec.values import CgroupSetting
cgroups.CgroupSetting = lambda file, value: CgroupSetting("cgroup.max.depth", value)
"""
DAEMON = "[daemon:a]\ncommand = sleep 1000\n"


@pytest.fixture
def jail(tmp_path):
    return f"namespace = {make_root(tmp_path / 'root')}\ncontrol-socket = {tmp_path}/control\n"


@pytest.fixture
def command(tmp_path):
    return lambda name, *rest: [*Master.program, name, "-n", f"{tmp_path}/control", *rest]


def output_of(argv):
    return subprocess.check_output(argv, text=True, timeout=DEADLINE)


@pytest.mark.parametrize("user", ["false", "true"])
def test_unprivileged_daemon_reopens_its_captured_output(masters, jail, command, user):
    daemon = "command = echo hello >/proc/self/fd/1; exec sleep 1000\nuid = web\nready = log:hello"
    masters.start(f"{jail}namespace-user = {user}\n[daemon:a]\n{daemon}\n")
    output_of(command("wait", "a"))
    assert output_of(command("logs", "a")) == "hello\n"


def test_daemon_output_follows_a_reopened_log(masters, jail, tmp_path):
    log, fifo = tmp_path / "log", tmp_path / "fifo"
    daemon = "attach-daemon = while sleep 0.1; do echo $((6 * 7))x; done"
    masters.begin(f"{jail}logto = {log}\nmaster-fifo = {fifo}\n{daemon}\n")
    wait_text(log, "42x")
    log.rename(tmp_path / "old")
    fifo.write_text("l")
    wait_text(log, "42x")


@pytest.mark.slow_matrix
@pytest.mark.parametrize("verb", ["wait", "start", "restart"])
def test_wait_includes_the_creation_of_the_jail(masters, jail, command, tmp_path, verb):
    os.mkfifo(gate := tmp_path / "gate")
    masters.begin(f"{jail}exec-pre-jail = cat {gate}\n{DAEMON}")
    wait_listening(tmp_path / "control")
    with subprocess.Popen(command(verb, "a", "--timeout", str(DEADLINE))) as patient:
        code = subprocess.call(command(verb, "a", "--timeout", "0.5"), timeout=DEADLINE)
        gate.write_text("")
    assert (code, patient.returncode) == (124, 0)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("condition", ["running", "ready"])
@pytest.mark.parametrize("then", ["recreate", "shut down"])
def test_wait_during_a_reload_refers_to_the_new_jail(masters, jail, tmp_path, condition, then):
    trap = 'trap "until [ -e /go ]; do sleep 0.05; done; exit" TERM'
    script = f"{trap}; echo trapped; while :; do sleep 0.05; done"
    master = masters.start(f"{jail}[daemon:a]\ncommand = sh -c '{script}'\nstop_timeout = 1h\n")
    master.wait_output("trapped")
    path = str(tmp_path / "control")
    with Client(path) as client, Client(path) as early, Client(path) as patient:
        client.done("reload")
        patient.send(b'{"do":"wait","names":["a"],"for":"%s"}\n' % condition.encode())
        assert early.refused("wait", "a", timeout=0.2, **{"for": condition})[0] == "timeout"
        if then == "shut down":
            client.done("shutdown", wait=False)
        (tmp_path / "root/go").touch()
        response = patient.next()  # None if the master has exited
        assert bool(response and response["ok"]) is (then == "recreate"), response
    if then == "shut down":
        assert master.wait() == 0


def test_wait_includes_a_deferred_reload(masters, jail, tmp_path):
    os.mkfifo(gate := tmp_path / "gate")
    master = masters.start(jail + DAEMON)
    masters.write(f"{jail}exec-pre-jail = cat {gate}\n{DAEMON}")
    with lowsuper.connect(str(tmp_path / "control")) as client:
        client.request("reload")  # without waiting for the hook
        with gate.open("w"):  # the second jail is being created
            masters.write(jail + DAEMON.replace(":a", ":third"))
            master.signal(signal.SIGHUP)
        assert list(client.wait("third", timeout=DEADLINE)) == ["third"]


def test_daemon_that_never_becomes_ready_does_not_block_a_reload(masters, jail, tmp_path):
    unready = f"{jail}{DAEMON}ready = notify\n"
    master = masters.begin(unready)
    for text in (unready, jail + DAEMON):  # during the startup, and then during a reload
        master.wait_started("a")
        masters.write(text)
        with Client(str(tmp_path / "control")) as client:
            client.done("reload")
    assert master.wait_ready().stop() == 0


def test_reload_lets_a_oneshot_daemon_finish(masters, jail, tmp_path):
    script = "echo began; until [ -e /go ]; do sleep 0.05; done; echo finished"
    job = f"[daemon:job]\ntype = oneshot\ncommand = sh -c '{script}'\nrequires = a\n"
    master = masters.begin(f"{jail}{DAEMON}ready = exec:/bin/sleep 0.2\n{job}")
    master.wait_output("began")
    with Client(str(tmp_path / "control")) as client:
        client.done("status")  # the jailed master has completed an iteration since the start
    masters.write(jail + DAEMON.replace(":a", ":new"))
    master.signal(signal.SIGHUP)
    with Client(str(tmp_path / "control")) as client:
        assert client.refused("wait", "new", timeout=0.5)[0] == "timeout"
    (tmp_path / "root/go").touch()
    master.wait_output("finished")
    master.wait_started("new")


@pytest.mark.slow
def test_python_client_outlives_the_jail(masters, jail, command, tmp_path):
    master = masters.start(jail + DAEMON)
    with lowsuper.connect(str(tmp_path / "control")) as client:
        for _ in range(2):
            assert client.status()["a"].pid
            client.reload()
            client.wait("a", timeout=DEADLINE)
        subprocess.run(command("reload"), check=True, timeout=DEADLINE)
        client.shutdown()
    assert master.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize("extra", ["", "namespace-user = true", "uid = web", "unshare = cgroup"])
def test_limited_daemon_has_its_own_cgroup(masters, jail, tmp_path, extra):
    need(has_cgroups(), "cgroup v2")
    daemon = "command = cat /proc/self/cgroup; exec sleep 1000\ncgroup_pids_max = 3"
    path = masters.write(f"{jail}{extra}\n[daemon:a]\n{daemon}\n")
    master = masters.adopt(PatchedMaster(WITHOUT_CONTROLLER, str(path), cwd=tmp_path))
    master.wait_output(r"^0::.*/dumb/a\.\d+$")
    (tree,) = masters.cgroups()
    assert [file.read_text() for file in tree.glob("**/a.*/cgroup.max.depth")] == ["3\n"]

    init = find_jail_init(master)
    entered = output_of([*Master.program, "enter", str(init), "--", "cat", "/proc/self/cgroup"])
    assert entered.endswith("/master\n")
    for fd in filter(Path.is_dir, (Path(f"/proc/{init}/fd/{fd}") for fd in read_idle_fds(init))):
        assert not (fd / ("../" * 20)).samefile("/")

    master.signal(signal.SIGHUP)
    master.wait_line(JAIL_RELOADING)
    master.wait_ready()
    if extra:
        assert master.stop() == 0
    else:
        master.kill()
    wait_file(tree, gone=True)


@pytest.mark.slow
def test_logs_names_the_file_with_the_output_of_an_earlier_jail(masters, jail, command, tmp_path):
    def read_notice():
        output_of(command("wait", "a"))
        argv = command("logs", "--since=1h", "a")
        return subprocess.run(argv, capture_output=True, check=True, timeout=DEADLINE).stderr

    daemon = "[daemon:a]\ncommand = echo hello; exec sleep 1000\nready = log:hello\n"
    masters.begin(f"edition = 2\n{jail}logto = {tmp_path}/master.log\n{daemon}")
    wait_listening(tmp_path / "control")
    assert not read_notice()
    output_of(command("reload"))
    assert f"{tmp_path}/master.log" in read_notice().decode()
