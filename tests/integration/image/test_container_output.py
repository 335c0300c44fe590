"""A process in a container or jail never gets a descriptor of a log file of the host."""

from __future__ import annotations

import os
import signal
import stat

import pytest

from lowsuper.process.signals import list_descendants
from tests.support.hosts.images import build_image
from tests.support.hosts.jails import make_root, own_mounts
from tests.support.masters import name_of, needs_root, wait_text
from tests.support.polling import wait_until

pytestmark = needs_root

IMAGE = "oci-archive:{T}/app.tar"
LAYOUTS = {
    "image": f"[daemon:app]\nimage = {IMAGE}",
    "root": "[daemon:app]\nroot = {T}/root",
    "namespace-image": f"namespace-image = {IMAGE}\n[daemon:app]",
    "namespace": "namespace = {T}/root\n[daemon:app]",
}
# Report whether any descriptor is a file, and truncate the log if possible. The script is 10.
SCRIPT = """#!/bin/sh
for fd in /proc/$$/fd/*; do test -f $fd -a $fd != /proc/$$/fd/10 && kind=file; done
echo "$1 ${kind:-pipe}" >/proc/self/fd/2
"""


@pytest.fixture(autouse=True)
def _roots(tmp_path):
    build_image(tmp_path / "app.tar", files={"/report": SCRIPT})
    root = make_root(tmp_path / "root")
    (root / "proc").mkdir()
    (root / "report").write_text(SCRIPT)
    (root / "report").chmod(0o755)
    with own_mounts():
        yield


def launch(masters, log, text):
    """Start a master that appends to a log with one earlier line."""
    log.write_text("history\n")
    path = masters.write(f"[uwsgi]\nimage-dir = {{T}}/images\n{text}\n")
    return masters.launch(str(path))


def expect_reports(log, *names):
    for name in names:
        assert wait_text(log, rf"(?m)^{name} (file|pipe)$")[1] == "pipe"
    assert log.read_text().startswith("history\n")


@pytest.mark.parametrize("layout", LAYOUTS)
def test_master_log_is_out_of_reach(masters, tmp_path, layout):
    log = tmp_path / "master.log"
    keys = (
        "ns_pid = true\nlog = stdout\ncommand = sh -c '/report main; exit 1'\nrestart = never\n"
        "pre_start = /report pre_start\non_failure = /report on_failure"
    )
    is_jail = layout.startswith("namespace")
    hook = "exec-as-root = /report hook\n" * is_jail
    master = launch(masters, log, f"logto = {log}\n{hook}{LAYOUTS[layout]}\n{keys}")
    expect_reports(log, "pre_start", "main", "on_failure", *["hook"] * is_jail)
    assert master.stop() == 0


@pytest.mark.parametrize("key", ["log", "log_stderr"])
@pytest.mark.parametrize("layout", ["image", "root", "namespace"])
def test_daemon_log_is_out_of_reach(masters, tmp_path, layout, key):
    log = tmp_path / "root" / "app.log"
    path = "/app.log" if layout == "namespace" else log
    keys = f"ns_pid = true\n{key} = {path}\ncommand = sh -c '/report main; exec sleep 1000'"
    master = launch(masters, log, f"{LAYOUTS[layout]}\n{keys}")
    expect_reports(log, "main")
    assert master.stop() == 0


def test_commands_of_a_daemon_on_a_terminal_do_not_get_the_log(masters, tmp_path):
    log = tmp_path / "master.log"
    keys = "tty = {T}/missing\ncommand = sleep 1000\npre_start = /report pre_start\nrestart = never"
    master = launch(masters, log, f"logto = {log}\n{LAYOUTS['image']}\n{keys}")
    expect_reports(log, "pre_start")
    master.stop()


def test_reopened_log_is_out_of_reach_of_a_jail(masters, tmp_path):
    log, rotated = tmp_path / "master.log", tmp_path / "rotated.log"
    options = f"logto = {log}\nmaster-fifo = {tmp_path}/fifo"
    keys = "log = stderr\ncommand = /report main\nbackoff = 50ms"
    master = launch(masters, log, f"{options}\n{LAYOUTS['namespace']}\n{keys}")
    expect_reports(log, "main")
    log.rename(rotated)
    log.write_text("history\n")
    (tmp_path / "fifo").write_text("l")
    expect_reports(log, "main")
    master.signal(signal.SIGTERM)
    assert master.wait() == 0


def test_mode_of_logto2_is_set_outside_a_jail(masters, tmp_path):
    log = tmp_path / "master.log"
    options = f"logto2 = {log}\nlogfile-chmod = 604"
    keys = "command = sh -c '/report main; exec sleep 1000'"
    master = launch(masters, log, f"{options}\n{LAYOUTS['namespace']}\n{keys}")
    expect_reports(log, "main")
    assert stat.S_IMODE(log.stat().st_mode) == 0o604
    assert master.stop() == 0


@pytest.mark.parametrize("layout", LAYOUTS)
def test_input_is_not_the_null_device_of_the_host(masters, layout):
    master = masters.start(
        f"[uwsgi]\nimage-dir = {{T}}/images\n{LAYOUTS[layout]}\ncommand = sleep 1000\n"
    )
    (pid,) = wait_until(lambda: [x for x in list_descendants(master.pid) if name_of(x) == "sleep"])
    path, host = f"/proc/{pid}/fd/0", os.stat("/dev/null")
    assert os.stat(path).st_rdev == host.st_rdev
    assert not os.path.samestat(os.stat(path), host)
    assert master.stop() == 0


def test_daemon_without_capabilities_cannot_inspect_a_relay(masters):
    """The tee and the logger are outside the jail, but this relay must open a path in it."""
    script = (
        "for p in /proc/[0-9]*; do grep -q lowsuper-[tr] $p/comm || continue; "
        "stat -L $p/exe >/dev/null && echo open || echo closed; done | grep -c closed"
    )
    master = masters.start(
        f"[uwsgi]\nimage-dir = {{T}}/images\n{LAYOUTS['namespace-image']}\ncaps = none\n"
        f"command = sleep 0.5; {script}\nbackoff = 50ms\n"
        "[daemon:other]\ncommand = echo up; sleep 1000\nlog = syslog:/tmp/socket\n"
    )
    master.wait_output("^2$")  # one for each stream
    assert master.stop() == 0
