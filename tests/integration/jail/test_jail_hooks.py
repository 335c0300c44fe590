"""Test hooks outside and inside a jail that contains neither Python nor lowsuper."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.events import JAIL_RELOADING
from tests.support.hosts.jails import make_root
from tests.support.hosts.mounts import MountSnapshot
from tests.support.masters import needs_root, wait_text

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]
ONE = "attach-daemon2 = cmd=sleep 1000,name=one\n"


@pytest.fixture
def root(tmp_path):
    """A root for a jail."""
    return make_root(tmp_path / "root")


def test_phases_run_in_order_outside_and_inside_the_jail(masters, root):
    master = masters.start(
        f"namespace = {root}:testns\n"
        + "".join(
            f"exec-{phase} = echo {phase} $(hostname)\n"
            for phase in ("as-user", "as-root", "in-jail", "pre-jail", "asap")
        )
        + ONE
    )
    said = [line.split()[:2] for line in master.lines if "lowsuper" not in line]
    here = os.uname().nodename
    assert said == [
        ["asap", here],
        ["pre-jail", here],
        ["in-jail", "testns"],
        ["as-root", "testns"],
        ["as-user", "testns"],
    ]
    assert master.stop() == 0


def test_hook_actions_run_in_the_jail(masters, root):
    before = MountSnapshot()
    master = masters.start(
        f"namespace = {root}\n"
        "hook-pre-jail = create:{T}/outside\n"
        "hook-in-jail = mkdir:/new\n"
        "mount-in-jail = tmpfs none /new defaults size=1m\n"
        "hook-as-root = write:/new/text a text\n"
        "hook-as-root = chown:/new/text web logs\n"
        "hook-as-root = chmod:/new/text 640\n"
        "hook-as-root = cd:/new\n"
        "hook-as-root = putenv:COLOUR=red\n"
        "exec-as-root = ls -ln text; cat text; echo; echo $COLOUR\n" + ONE
    )
    master.wait_output(r"^-rw-r----- +1 1234 +77 ")
    master.wait_output("^a text$")
    master.wait_output("^red$")
    assert (root / "new").is_dir()
    assert not list((root / "new").iterdir())
    assert (masters.directory / "outside").exists()
    assert not before.list_changes()
    assert master.stop() == 0
    assert not before.list_changes()


@pytest.mark.parametrize(
    ("deed", "said"),
    [
        ("unlink:/no", "unlink /no: No such file or directory"),
        ("mount:nofs none /tmp", "mount /tmp: No such device"),
        ("chown:/tmp nobody logs", "nobody: unknown user"),
    ],
)
def test_failed_hook_action_in_the_jail_is_explained(masters, root, deed, said):
    master = masters.begin(f"namespace = {root}\nhook-as-root = {deed}\n{ONE}")
    assert master.wait() == 1
    assert master.has_line(f"hook-as-root: {deed}: {said}.*; giving up")


def test_touch_hook_watches_in_the_jail(masters, root):
    (root / "tmp" / "touched").touch()
    master = masters.start(
        f"namespace = {root}\nhook-touch = /tmp/touched appendn:/tmp/log hook\n{ONE}"
    )
    (root / "tmp" / "touched").touch()
    wait_text(root / "tmp" / "log", "hook\n")
    assert master.stop() == 0


def test_blocked_hook_action_dies_with_the_jail(masters, root):
    os.mkfifo(root / "fifo")
    master = masters.begin(f"namespace = {root}\nhook-as-root = write:/fifo x\n{ONE}")
    master.wait_event("HookStarted", option="hook-as-root")
    master.signal(signal.SIGTERM)
    assert master.wait() == 0
    assert not master.family()


def test_directory_change_of_an_outer_hook_ends_with_the_jail(masters, root):
    (masters.directory / "sub").mkdir()
    master = masters.start(
        f"namespace = {root}\nhook-pre-jail = cd:sub\nexec-pre-jail = echo in $PWD\n{ONE}"
    )
    master.signal(signal.SIGHUP)
    master.wait_all(JAIL_RELOADING, "ready|started")
    assert master.text.count(f"in {masters.directory}/sub\n") == 2
    assert master.stop() == 0


def test_log_is_reopened_while_an_outer_hook_delays_the_jail(masters, root):
    orders, held = masters.directory / "orders", masters.directory / "held"
    os.mkfifo(held)
    master = masters.begin(
        f"namespace = {root}\nmaster-fifo = {orders}\nexec-post-jail = read line < held\n{ONE}"
    )
    master.wait_line("running exec-post-jail")
    orders.write_text("ls")
    master.wait_line("jail: up")
    held.write_text("go on\n")
    master.wait_ready()
    assert master.stop() == 0
