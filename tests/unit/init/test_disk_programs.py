"""What the jobs for disks ask of mount(8), fsck(8) and findfs(8), and make of the answers."""

from __future__ import annotations

from lowsuper.core.spec.fstab import FstabMount
from lowsuper.init import disks, jobs
from lowsuper.init.disk_state import DiskState
from lowsuper.init.steps import MountedFileSystem

STATE = DiskState(mounts=(), jobs={}, mounted={}, numbers={}, media={})


def test_remount_names_the_mount_point_and_not_a_link_to_it(monkeypatch):
    commands = []
    monkeypatch.setattr(jobs, "run_command", commands.append)
    state = STATE.replace(mounted={"/var/run": MountedFileSystem("/run", "tmpfs", "run")})
    disks._attach(FstabMount("tmpfs", "/var/run", "tmpfs", "size=1m"), state, read_only=False)
    assert commands == [("mount", "-o", "remount,size=1m", "/run")]
