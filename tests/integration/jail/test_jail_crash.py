"""The trace that a crashed jail leaves in `status` and `why`."""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.support.hosts.jails import find_jail_init, make_root
from tests.support.masters import needs_root
from tests.support.shell import Shell

pytestmark = needs_root


@pytest.fixture
def master(masters, tmp_path):
    """A master whose jail has been killed once, and runs again."""
    master = masters.start(
        f"namespace = {make_root(tmp_path / 'root')}\nmaster-fifo = {tmp_path}/fifo\n"
        "[daemon:app]\ncommand = sleep 1000\n"
    )
    assert read_notice(masters) is None
    os.kill(find_jail_init(master), signal.SIGKILL)
    master.wait_event("StartupCompleted")
    return master


def read_notice(masters):
    done = masters.run("status", "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["instance"].get("jail_crash")


def test_crash_is_shown_to_people_until_reset_failed(masters, master):
    notice = read_notice(masters)
    assert "SIGKILL" in notice
    assert notice in masters.run("why").stdout
    assert notice in masters.run("why", "app").stdout
    assert json.loads(masters.run("why", "--json").stdout)["jail_crash"] == notice
    assert notice in Shell(masters.runtime).show("status", columns=200)[1]
    piped = masters.run("status")
    assert [line.split()[0] for line in piped.stdout.splitlines()[1:]] == ["app"]
    assert piped.stderr == ""
    assert masters.run("is-healthy").returncode == 0
    assert masters.run("reset-failed").returncode == 0
    assert read_notice(masters) is None


def test_forced_reload_clears_the_notice_and_is_no_crash(masters, master, tmp_path):
    (tmp_path / "fifo").write_text("R")
    master.wait_event("StartupCompleted")
    assert read_notice(masters) is None
