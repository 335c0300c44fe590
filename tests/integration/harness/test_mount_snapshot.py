"""`MountSnapshot` reports what a test has mounted or unmounted, and nothing else."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.hosts.mounts import MountSnapshot
from tests.support.masters import needs_root

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]


@pytest.fixture
def target(tmp_path):
    path = tmp_path / "mount point"
    path.mkdir()
    return path


def test_mount_and_unmount_are_changes(target):
    before = MountSnapshot()
    subprocess.run(["mount", "-t", "tmpfs", "none", target], check=True)
    mounted, added = MountSnapshot(), before.list_changes()
    subprocess.run(["umount", target], check=True)
    assert len(added) == 1
    assert mounted.list_changes() == added


def test_mount_point_removed_in_another_namespace_is_no_change(target):
    subprocess.run(["mount", "-t", "tmpfs", "none", target], check=True)
    before = MountSnapshot()
    script = 'umount "$0" && rmdir "$0"'
    subprocess.run(["unshare", "--mount", "sh", "-c", script, target], check=True)
    assert not before.list_changes()
