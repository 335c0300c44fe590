"""The results of `lowsuper reload` for a jail."""

from __future__ import annotations

import json
import os
import signal
import subprocess

import pytest

from tests.support.control import wait_listening
from tests.support.hosts.jails import find_jail_init, make_root
from tests.support.masters import (
    DEADLINE,
    PROGRAM,
    children_of,
    kill_all,
    needs_root,
    quote,
)
from tests.support.polling import wait_until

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


def test_reload_repeats_mounts_without_piling_them_up(masters, jail, tmp_path):
    for name in ("sys", "memory", "view", "old"):
        (tmp_path / name).mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "old", tmp_path / "old"], check=True)
    hooks = """
mount-pre-jail = sysfs sysfs {T}/sys ro
mount-pre-jail = tmpfs memory {T}/memory
mount-pre-jail = none {T}/memory {T}/view bind
umount-pre-jail = {T}/old
"""
    master = masters.start(jail + hooks)
    try:
        assert ctl(masters, "reload").returncode == 0
        assert master.stop() == 0
    finally:  # `own_mounts` reports any second mount
        subprocess.run(["umount", "sys", "view", "memory"], cwd=tmp_path, check=True)


def unmount_all(*paths):
    for path in paths:
        while subprocess.run(["umount", path], capture_output=True, check=False).returncode == 0:
            pass


def test_repeated_overlay_shows_the_new_release(masters, jail, tmp_path):
    for name in ("first", "second", "empty", "view"):
        (tmp_path / name).mkdir()
    (tmp_path / "second/new").touch()
    (link := tmp_path / "current").symlink_to("first")
    hook = "mount-pre-jail = overlay overlay {T}/view ro lowerdir={T}/current:{T}/empty\n"
    master = masters.start(jail + hook)
    try:
        link.unlink()
        link.symlink_to("second")
        assert ctl(masters, "reload").returncode == 0
        assert (tmp_path / "view/new").exists()
        assert master.stop() == 0
    finally:
        unmount_all(tmp_path / "view")


def test_repeated_mount_is_read_only_again(masters, jail, tmp_path):
    for name in ("data", "view"):
        (tmp_path / name).mkdir()
    config = jail + "mount-pre-jail = none {T}/data {T}/view "
    master = masters.start(config + "bind,ro\n")
    try:
        for flags in ("bind", "bind,ro"):
            masters.write(f"{config}{flags}\n")
            assert ctl(masters, "reload").returncode == 0
        assert os.statvfs(tmp_path / "view").f_flag & os.ST_RDONLY
        assert master.stop() == 0
    finally:
        unmount_all(tmp_path / "view")


def test_file_system_that_a_later_hook_has_remounted_is_still_there(masters, jail, tmp_path):
    (tmp_path / "sys").mkdir()
    hooks = """
mount-pre-jail = sysfs sysfs {T}/sys
mount-pre-jail = none none {T}/sys bind,remount,ro
"""
    master = masters.start(jail + hooks)
    try:
        assert ctl(masters, "reload").returncode == 0
        assert master.stop() == 0
    finally:
        unmount_all(tmp_path / "sys")


def test_reload_repeats_only_the_job_that_it_interrupts(masters, jail):
    section = "[daemon:{0}]\nevery = 7d\ncommand = /bin/sh -c 'echo job {0}; {1}'\n"
    text = jail + section.format("quick", "true") + section.format("slow", "exec sleep 1000")
    master = masters.begin(text)
    master.wait_output("^job slow")
    assert ctl(masters, "wait", "quick").returncode == 0
    masters.write(text + section.format("new", "true"))
    for _ in range(2):
        assert ctl(masters, "reload").returncode == 0
        master.wait_output("^job slow")
    wait_until(lambda: master.drain() or "job new\n" in master.text)
    assert master.stop() == 0
    master.drain()
    assert master.text.count("job quick\n") == 1


def test_sighup_keeps_a_revert_and_reload_ends_it(masters, jail):
    def text(web, other):
        return f"""{jail}hook-as-user = mkdir:/once
namespace-overlay = true
auto-revert = true
[daemon:web]
command = /bin/sh -c 'echo web {web}; test {web} = good && exec sleep 1000'
min_uptime = {"1s" if web == "good" else "1h"}
[daemon:other]
command = /bin/sh -c 'echo other {other}; exec sleep 1000'
"""

    master = masters.start(text("good", 0))
    assert ctl(masters, "wait", "web").returncode == 0
    masters.write(text("bad", 0))
    assert ctl(masters, "apply").returncode == 1
    master.wait_output("^web bad")
    master.wait_output("^web good")
    for number in (1, 2):
        masters.write(text("bad", number))
        master.signal(signal.SIGHUP)
        master.wait_output(f"^other {number}")
        assert ctl(masters, "wait", "web").returncode == 0
    master.drain()
    assert master.text.count("web bad\n") == 1
    before = find_jail_init(master)
    ctl(masters, "reload", "--no-block")
    master.wait_output("^web bad")
    assert find_jail_init(master) != before
    assert master.stop() == 0


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    "obstacle",
    [
        "setns = {T}/misspelled.sock",
        *(f"exec-{x} = exec sleep 1000" for x in ("pre-jail", "post-jail", "as-root")),
    ],
)
@pytest.mark.parametrize("is_first", [False, True])
def test_reload_replaces_a_jail_that_never_starts(masters, jail, obstacle, is_first):
    if is_first:
        master = masters.begin(f"{jail}{obstacle}\n")
    else:
        master = masters.start(jail)
        masters.write(f"{jail}{obstacle}\n")
        master.signal(signal.SIGHUP)
    master.wait_line("waiting for the namespaces|exec sleep 1000")
    masters.write(jail)
    assert ctl(masters, "reload").returncode == 0
    assert ctl(masters, "wait", "--all").returncode == 0
    assert master.stop() == 0
