"""The one recursive removal."""

from __future__ import annotations

import os
import resource
import subprocess
from errno import EBUSY

import pytest

from lowsuper.linux.removal import remove_tree
from tests.support.masters import needs_root


def test_links_are_not_followed_and_modes_do_not_matter(tmp_path):
    inner = tmp_path / "run" / "cache"
    inner.mkdir(parents=True)
    (inner / "file").touch()
    inner.chmod(0)
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "file").touch()
    (tmp_path / "run" / "link").symlink_to("../other")
    (tmp_path / "link").symlink_to("other")
    for name in ("run", "link", "missing"):
        remove_tree(tmp_path / name)
    assert sorted(tmp_path.rglob("*")) == [tmp_path / "other", tmp_path / "other" / "file"]


def test_depth_needs_neither_stack_nor_descriptors(tmp_path):
    fd = os.open(tmp_path, os.O_PATH)
    for _ in range(1500):
        os.mkdir("deep", dir_fd=fd)
        parent_fd, fd = fd, os.open("deep", os.O_PATH, dir_fd=fd)
        os.close(parent_fd)
    os.close(fd)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (512, limits[1]))
    try:
        remove_tree(tmp_path / "deep")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert os.listdir(tmp_path) == []


@needs_root
@pytest.mark.parametrize("top", ["run", "run/a/mount"])
def test_bind_mount_from_the_same_file_system_is_left_alone(tmp_path, top):
    point = tmp_path / "run/a/mount"
    point.mkdir(parents=True)
    (tmp_path / "data").mkdir()
    for name in ("data/file", "run/file", "run/a/file"):
        (tmp_path / name).touch()
    subprocess.run(["mount", "--bind", tmp_path / "data", point], check=True)
    try:
        with pytest.raises(OSError, match="mount point") as caught:
            remove_tree(tmp_path / top)
        remove_tree(tmp_path / "run", ignore_errors=True)
    finally:
        subprocess.run(["umount", point], check=True)
    assert (caught.value.errno, caught.value.filename) == (EBUSY, str(point))
    assert list(tmp_path.rglob("file")) == [tmp_path / "data/file"]
