"""A `release` whose mount arrives after the master has started."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import contextmanager

import pytest

from tests.support.live.deployments import connect, serving
from tests.support.masters import DEADLINE, needs_root, read_environ
from tests.support.polling import wait_until

pytestmark = needs_root

WEB = """[lowsuper]
edition = 2
[daemon:web]
release = nas/current
command = ./app
envfile = env
min_uptime = 0.3s
"""
MOUNT = "requires = mount:{T}/nas\n"
INDIRECT = f"requires = migrate\n[daemon:migrate]\ntype = oneshot\ncommand = true\n{MOUNT}"


def switch(masters, name, script="exec sleep 1000"):
    release, link = (masters.directory / "export" / each for each in (name, "current"))
    release.mkdir(parents=True)
    (release / "env").write_text(f"V={name}\n")
    (release / "app").write_text(f"#!/bin/sh\n{script}\n")
    (release / "app").chmod(0o755)
    link.unlink(missing_ok=True)
    link.symlink_to(name)


@contextmanager
def mount_late(masters, keys):
    switch(masters, "v1")
    (masters.directory / "nas").mkdir()
    masters.start(WEB + keys)
    subprocess.run(["mount", "--bind", "export", "nas"], cwd=masters.directory, check=True)
    try:
        with connect(masters) as client:
            wait_until(lambda: serving(client))
            client.start("web", timeout=DEADLINE)
            yield client
    finally:
        subprocess.run(["umount", "-l", masters.directory / "nas"], check=True)


def crash(client):
    before = set(serving(client).values())
    for pid in before:
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: len(set(serving(client).values()) - before) == len(before))


def assert_release(client, name):
    for pid in wait_until(lambda: serving(client)).values():
        assert os.readlink(f"/proc/{pid}/cwd").endswith(name)
        assert f"V={name}".encode() in read_environ(pid).split(b"\0")


@pytest.mark.parametrize("keys", [MOUNT, pytest.param(INDIRECT, marks=pytest.mark.slow)])
def test_crash_keeps_the_release_of_the_first_start(own_mounts, masters, keys):
    with mount_late(masters, keys) as client:
        switch(masters, "v2")
        crash(client)
        assert_release(client, "v1")


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["", "replicas = 2\npre_start = true"])
def test_only_a_switch_is_a_change_and_can_be_reverted(own_mounts, masters, keys):
    with mount_late(masters, f"{MOUNT}{keys}\n") as client:
        before = serving(client)
        if keys:
            client.reexec()
        assert masters.run("apply").returncode == 0
        assert serving(client) == before
        switch(masters, "v2", "exit 1")
        assert masters.run("apply").returncode == 1
        assert_release(client, "v1")


@pytest.mark.slow
def test_next_master_finds_a_smart_daemon_unchanged(own_mounts, masters):
    masters.allow_survivors()
    keys = MOUNT + "pidfile = {T}/web.pid\ndaemonize = true\n"
    with mount_late(masters, keys) as client:
        before = serving(client)
        assert masters.run("shutdown").returncode == 0
        masters.start(WEB + keys)
        with connect(masters) as second:
            assert masters.run("apply").returncode == 0
            after = serving(second)
            second.stop("web")
    assert after == before


@pytest.mark.slow
def test_link_stays_unpinned_without_the_dependency(own_mounts, masters):
    with mount_late(masters, "") as client:
        switch(masters, "v2")
        crash(client)
        assert_release(client, "v2")
