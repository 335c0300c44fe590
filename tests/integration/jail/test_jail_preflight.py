"""`check` and a reload reject the mounts that a real jail fails on, and accept the others."""

from __future__ import annotations

import os
import subprocess

import pytest

from lowsuper import Client, ClientError
from lowsuper.check.command import main as check
from tests.support.control import wait_listening
from tests.support.hosts.jails import find_jail_init, make_root
from tests.support.masters import needs_root

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]

INVALID = (
    "tmpfs = /etc/passwd",
    "tmpfs = /etc/passwd/below",
    "tmpfs = /link/passwd",
    "tmpfs = /dangling",
    "tmpfs = /loop",
    "tmpfs = /foreign",
    "keep-mount = {data}:/etc/motd",
    "keep-mount = {data}/file:/tmp",
    "keep-mount = {data}:/data; tmpfs = /data/missing",
    "keep-mount = {data}:/data; tmpfs = /data/file",
    "keep-mount = {data}/file:/new; keep-mount = {data}:/new",
    "net = {data}/missing",
)
VALID = (
    "tmpfs = /link/new/deep; keep-mount = {data}/file:/dangling",
    "tmpfs = /etc; keep-mount = {data}:/link/motd",
    "keep-mount = {data}:/missing; tmpfs = /missing/inner; keep-mount = {data}:/dangling/inner/a",
    "keep-mount = optional:{data}/missing:/etc/motd; keep-mount = /dev/null",
)


@pytest.fixture
def configure(tmp_path):
    """Return a function that expands `namespace-` options to a configuration."""
    root, data = make_root(tmp_path / "root"), tmp_path / "data"
    (data / "inner").mkdir(parents=True)
    (data / "file").touch()
    (root / "etc/motd").touch()
    links = {"link": "../../etc", "dangling": "/missing", "loop": "loop", "foreign": "tmp"}
    for name, target in links.items():
        (root / name).symlink_to(target)
    os.lchown(root / "foreign", 1234, 1234)
    common = f"namespace = {root}\ncontrol-socket = {tmp_path}/c\nattach-daemon = /bin/sleep 1000\n"
    return lambda options: (
        common + "".join(f"namespace-{each.format(data=data)}\n" for each in options.split("; "))
    )


@pytest.mark.slow_matrix
@pytest.mark.parametrize("options", INVALID)
def test_check_rejects_a_jail_that_fails(masters, configure, options, capfd):
    path = masters.write(configure(options))
    assert check([str(path)]) == 78
    assert f"namespace-{options.split('; ')[-1].split()[0]}=" in capfd.readouterr().out
    assert masters.launch(str(path)).wait() == 125


@pytest.mark.slow_matrix
@pytest.mark.parametrize("options", VALID)
def test_check_accepts_a_jail_that_starts(masters, configure, options):
    assert check([str(masters.write(configure(options)))]) == 0
    assert masters.start(configure(options)).stop() == 0


def test_read_only_root_needs_its_mount_points_or_an_overlay(masters, configure, tmp_path):
    root = tmp_path / "root"
    subprocess.run(["mount", "--bind", "-o", "ro", root, root], check=True)
    try:
        assert check([str(masters.write(configure("overlay = false")))]) == 78
        assert check([str(masters.write(configure("overlay = true")))]) == 0
    finally:
        subprocess.run(["umount", root], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("cases", [INVALID[:6], INVALID[6:]])  # within the rate limit of reloads
def test_rejected_reload_keeps_the_jail(masters, configure, tmp_path, cases):
    master = masters.start(configure("keep-mount = {data}:/created/inner"))
    first = find_jail_init(master)
    with Client(wait_listening(tmp_path / "c")) as client:
        for text in (*map(configure, cases), configure("net = true") + "chdir = /created"):
            masters.write(text)
            with pytest.raises(ClientError):
                client.reload()
            assert find_jail_init(master) == first
        # This directory disappears with the running jail, so a file can take its place.
        masters.write(configure("keep-mount = {data}/file:/created; tmpfs = /a/b") + "chdir = /a")
        client.reload()
    assert master.wait_ready().stop() == 0
