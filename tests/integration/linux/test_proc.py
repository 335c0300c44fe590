"""The /proc parsers, with names and paths that contain separators."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import closing

import pytest

from lowsuper.linux import proc
from lowsuper.linux.local_files import LocalFiles


def test_process_name_cannot_forge_fields(tmp_path):
    name = "a) Z 1\rFake: 1"
    (tmp_path / name).symlink_to(shutil.which("cat"))
    pipe = subprocess.PIPE
    with subprocess.Popen(["cat"], executable=tmp_path / name, stdin=pipe, stdout=pipe) as child:
        os.write(child.stdin.fileno(), b"x")
        assert child.stdout.read(1) == b"x"
        stat = proc.stat(child.pid)
        assert (stat.comm, stat.ppid, stat.pgrp) == (name, os.getpid(), os.getpgrp())
        assert proc.status(child.pid)["Name"] == name
        assert proc.start_time(child.pid) == str(stat.starttime)
        child.stdin.close()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert proc.start_time(child.pid) == ""


@pytest.mark.usefixtures("own_mounts")
@pytest.mark.parametrize("name", ["a b", "a - ext4 b", "a\\040\n\t\r\x1c\udcff"])
def test_mount_point_is_unescaped(tmp_path, name):
    point = tmp_path / name
    point.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", name, point], check=True)
    try:
        mount = proc.mount_containing(f"{point}/file")
        assert (mount.mount_point, mount.fstype, mount.source) == (str(point), "tmpfs", name)
        assert mount not in proc.mounts("ext4")
        assert proc.mount_containing(f"{point}x") != mount
    finally:
        subprocess.run(["umount", point], check=True)


MOUNTS = (
    *(("nas", "autofs"), ("nas", "nfs4"), ("nas/inner", "fuse.sshfs"), ("nas/tmp", "tmpfs")),
    *(("home", "autofs"), ("home/ann", "nfs"), ("disk", "fuseblk")),
)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("nas", [(1, "nas")]),
        ("nasty/file", []),
        ("link/file", [(1, "nas")]),
        ("nas/inner/file", [(1, "nas"), (2, "nas/inner")]),
        ("nas/tmp/file", [(1, "nas")]),
        ("home/ann/file", [(5, "home/ann")]),
        ("home/bob/file", [(4, "home/bob")]),
        ("disk/file", []),
        ("loop/file", []),
    ],
)
def test_shares_of_a_path(tmp_path, monkeypatch, path, expected):
    """Which shares a path leads through, according to the mount table."""
    table = [
        proc.MountInfo(number, "0:1", "/", f"{tmp_path}/{name}", fstype, "", "")
        for number, (name, fstype) in enumerate(MOUNTS)
    ]
    monkeypatch.setattr(proc, "mounts", lambda: table)
    (tmp_path / "link").symlink_to("nas/app")
    (tmp_path / "loop").symlink_to("loop")
    with closing(LocalFiles()) as files:
        found = files.find_shares([f"{tmp_path}/{path}"])
    assert found == [(number, f"{tmp_path}/{name}") for number, name in expected]
