"""Which shares a path leads through, according to the mount table."""

from __future__ import annotations

from contextlib import closing

import pytest

from lowsuper.linux import proc
from lowsuper.linux.local_files import LocalFiles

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
