"""`lowsuper enter` runs nothing on the host while there is no finished jail."""

from __future__ import annotations

import os
import subprocess

import pytest

from tests.support.hosts.jails import PatchedMaster, find_jail_init, make_root
from tests.support.masters import DEADLINE, PROGRAM, RUNTIME, find_program, needs_root, wait_file

pytestmark = needs_root

WAIT = "touch {T}/waiting; until test -e {T}/go; do sleep 0.02; done"
SLOW_SETUP = """
import os, time
from lowsuper.jail import root

original = root.enter

def enter(*arguments, **keywords):
    open("waiting", "w").close()
    while not os.path.exists("go"):
        time.sleep(0.02)
    return original(*arguments, **keywords)

root.enter = enter
"""


def enter(masters, target):
    """Return the result of a command that prints where it runs."""
    script = f"test -e {masters.directory} && echo host || echo jail"
    return subprocess.run(
        [*PROGRAM, "enter", str(target), "/bin/sh", "-c", script],
        env=os.environ | {RUNTIME: str(masters.directory / "other")},  # no master can be asked
        input="",
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
    )


def assert_refused_until_ready(masters, master, find_target):
    wait_file(masters.directory / "waiting")
    target = find_target()
    refused = enter(masters, target)
    (masters.directory / "go").touch()
    assert (refused.returncode, refused.stdout) == (125, "")
    assert "being created" in refused.stderr
    master.wait_ready()
    assert enter(masters, target).stdout == "jail\n"


@pytest.mark.parametrize("target", ["outer", "first"])
def test_first_process_is_not_entered_before_its_change_of_root(masters, tmp_path, target):
    path = masters.write(
        f"namespace = {make_root(tmp_path / 'root')}\nattach-daemon = sleep 1000\n"
    )
    master = masters.adopt(PatchedMaster(SLOW_SETUP, str(path), cwd=masters.directory))
    find_target = {"outer": lambda: master.pid, "first": lambda: find_jail_init(master)}[target]
    assert_refused_until_ready(masters, master, find_target)


def test_outer_process_in_a_namespace_is_not_taken_for_the_jail(masters, tmp_path):
    """A unit with PrivateTmp has a mount namespace, but the host's files."""
    root = make_root(tmp_path / "root")
    text = f"namespace = {root}\nexec-pre-jail = {WAIT}\nattach-daemon = sleep 1000\n"
    master = masters.begin(text, prefix=(find_program("unshare"), "--mount"))
    assert_refused_until_ready(masters, master, lambda: master.pid)


def test_jail_can_be_entered_while_a_post_jail_hook_runs(masters, tmp_path):
    root = make_root(tmp_path / "root")
    text = f"namespace = {root}\nexec-post-jail = {WAIT}\nattach-daemon = sleep 1000\n"
    master = masters.begin(text)
    wait_file(masters.directory / "waiting")
    done = enter(masters, master.pid)
    (masters.directory / "go").touch()
    assert done.stdout == "jail\n", done.stderr
