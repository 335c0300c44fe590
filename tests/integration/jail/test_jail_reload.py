"""The results of `lowsuper reload` for a jail."""

from __future__ import annotations

import json
import subprocess

import pytest

from tests.support.control import wait_listening
from tests.support.hosts.jails import make_root
from tests.support.masters import (
    DEADLINE,
    PROGRAM,
    children_of,
    kill_all,
    needs_root,
    quote,
)

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]


@pytest.fixture
def jail(tmp_path):
    root = make_root(tmp_path / "root")
    return f"namespace = {root}\ncontrol-socket = {tmp_path}/c\nattach-daemon = /bin/sleep 1000\n"


def ctl(masters, *arguments):
    socket = wait_listening(masters.directory / "c")
    command = [*PROGRAM, *arguments, "-n", socket]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE, check=False)


@pytest.mark.parametrize("pattern", ["[[]1]", r"\N{DIGIT ONE}"])
def test_new_log_pattern_may_need_further_modules(masters, jail, pattern):
    master = masters.start(jail)
    command = quote("/bin/sh", "-c", "echo [1]; exec sleep 1000")
    masters.write(f"{jail}[daemon:web]\ncommand = {command}\nready = log:{pattern}\n")
    assert ctl(masters, "reload").returncode == 0
    assert master.wait_ready().stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "mistake",
    [
        "namespace-keep-mount = {T}/missing",
        "namespace-net = true\nnamespace-net-link = macvlan:eth0,link=missing",
    ],
)
def test_reload_reports_a_failed_setup(masters, jail, mistake):
    master = masters.start(jail)
    masters.write(f"{jail}exec-pre-jail = true\n{mistake}\n")  # the hook disables the checks
    for _ in range(2):
        result = ctl(masters, "reload")
        assert result.returncode == 1
        assert "missing" in result.stderr
        assert ctl(masters, "list").returncode == 0
    assert ctl(masters, "reload", "--no-block").returncode == 0
    masters.write(jail)
    assert ctl(masters, "reload").returncode == 0
    assert ctl(masters, "list").returncode == 0
    assert master.stop() == 0


@pytest.mark.parametrize("phase", ["pre-jail", "post-jail", "as-user"])
def test_failed_hook_brings_back_the_previous_jail(masters, jail, phase):
    before = f"{jail}exec-pre-jail = echo built\non-failure = echo alert $FAILED_REASON\n"
    master = masters.start(f"{before}[daemon:old]\ncommand = /bin/sleep 1000\n")
    master.wait_output("^built")
    masters.write(f"{jail}exec-{phase} = exit 7\n")
    result = ctl(masters, "reload")
    assert result.returncode == 1
    assert f"exec-{phase}" in result.stderr
    master.wait_output("^built")
    master.wait_output("^alert reload-failed")
    assert ctl(masters, "wait", "old").returncode == 0
    assert ctl(masters, "diff").stdout.startswith("- old")
    assert master.stop() == 0


def test_previous_jail_is_retried_until_its_hook_succeeds(masters, jail):
    master = masters.start(f"{jail}exec-pre-jail = test ! -e {{T}}/broken\n")
    (masters.directory / "broken").touch()
    assert ctl(masters, "reload").returncode == 1
    assert ctl(masters, "list").returncode != 0
    (masters.directory / "broken").unlink()
    assert master.wait_ready().stop() == 0


@pytest.mark.parametrize("phase", ["pre-jail", "as-user"])
def test_exit_hook_of_a_reload_stops_the_master(masters, jail, phase):
    master = masters.start(jail)
    masters.write(f"{jail}hook-{phase} = exit:3\n")
    assert ctl(masters, "reload").returncode != 0
    assert master.wait() == 3


@pytest.mark.slow
def test_reload_repeats_mkdir_and_keeps_stopped_daemons_stopped(masters, jail):
    daemons = "".join(f"[daemon:{name}]\ncommand = /bin/sleep 1000\n" for name in ("db", "web"))
    master = masters.start(f"{jail}hook-asap = mkdir:{{T}}/made\n{daemons}")
    assert ctl(masters, "stop", "db", "web").returncode == 0
    assert ctl(masters, "start", "web").returncode == 0
    for _ in range(2):
        assert ctl(masters, "reload").returncode == 0
        assert ctl(masters, "wait", "web").returncode == 0
        assert ctl(masters, "is-active", "db").stdout == "stopped\n"
    assert master.stop() == 0


@pytest.mark.slow
def test_reload_restarts_only_the_active_manual_daemons(masters, jail):
    section = "[daemon:{}]\ncommand = /bin/sleep 1000\nstart = manual\n"
    master = masters.start(jail + "".join(map(section.format, ("on", "off", "idle"))))
    assert ctl(masters, "start", "on", "off").returncode == 0
    assert ctl(masters, "stop", "off").returncode == 0
    for _ in range(2):
        assert ctl(masters, "reload").returncode == 0
        assert ctl(masters, "wait", "on", "--timeout", "10s").returncode == 0
        assert ctl(masters, "is-active", "off", "idle").stdout.count("stopped") == 2
    assert master.stop() == 0


@pytest.mark.slow
def test_diff_compares_with_what_runs_in_the_jail(masters, jail, tmp_path):
    def write(command):
        replicas = f"[daemon:web]\ncommand = {command}\nreplicas = 2\n"
        masters.write(f"{jail}{replicas}[daemon:db]\ncommand = /bin/sleep 1000\nenvfile = /env\n")

    (tmp_path / "root/env").write_text("A=old\n")
    write("/bin/sleep 1000")
    master = masters.launch("test.ini").wait_ready()
    (tmp_path / "root/env").write_text("A=new\n")
    write("/bin/sh -c 'exit 1'\nmin_uptime = 1h")  # even a late exit fails the deployment
    assert ctl(masters, "apply").returncode == 1
    changes = json.loads(ctl(masters, "diff", "--json").stdout)["changes"]
    assert "web-2" in changes["changed"]
    assert changes["envfiles"] == {"db": ["/env"]}
    write("/bin/sleep 1000")
    assert "web-2" not in json.loads(ctl(masters, "diff", "--json").stdout)["changes"]["changed"]
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("keys", "command", "cause", "survivor"),
    [
        ("replicas = 2", "exit 1", "reload", "old"),
        ("overlap = true\nready = exec:/bin/true", "exit 1", "reload", "old"),
        ("replicas = 2", "exit 1", "crash", "old"),
        ("replicas = 2", "exec /bin/sleep 1000", "reload", "new"),
    ],
)
def test_jail_is_rebuilt_from_the_last_complete_deployment(
    masters, jail, keys, command, cause, survivor
):
    def text(release, rest, option=""):
        limit = "1h" if rest == "exit 1" else "1s"  # even a late exit fails the deployment
        daemon = (
            f"command = /bin/sh -c 'echo runs {release}; {rest}'\nmin_uptime = {limit}\n{keys}\n"
        )
        return f"{jail}exec-pre-jail = echo built\n{option}\n[daemon:web]\n{daemon}"

    master = masters.start(text("old", "exec /bin/sleep 1000"))
    master.wait_output("^built")
    masters.write(text("new", command))
    assert ctl(masters, "apply").returncode == (survivor == "old")
    if cause == "reload":
        masters.write(text("third", command, "exec-pre-jail = exit 7"))
        assert ctl(masters, "reload").returncode == 1
    else:
        kill_all(children_of(master.pid))
    master.wait_output("^built")
    assert master.wait_output(r"runs (\w+)$")[1] == survivor
    assert master.stop() == 0
