"""What the jobs for disks ask of mount(8), fsck(8) and findfs(8), and make of the answers."""

from __future__ import annotations

import os
from itertools import chain, repeat
from stat import S_IFBLK
from types import SimpleNamespace

import pytest

from lowsuper.core.spec.fstab import FstabEntry, FstabMount
from lowsuper.core.spec.hook import MakeDirectories
from lowsuper.core.spec.machine import MachineSpec
from lowsuper.init import disks, fsck, jobs, steps
from lowsuper.init.boot import BootRunner, RebootRequiredError
from lowsuper.init.check_plan import ListedCheck
from lowsuper.init.disk_state import (
    DAMAGED,
    NEEDS_REBOOT,
    RUNNING,
    SKIPPED,
    DiskState,
    JobState,
    disk_key,
    mount_key,
)
from lowsuper.init.steps import DONE, FAILED, BootProgress, BootStep, MountedFileSystem, SystemState

STATE = DiskState(mounts=(), jobs={}, mounted={}, numbers={}, media={})


def test_remount_names_the_mount_point_and_not_a_link_to_it(monkeypatch):
    commands = []
    monkeypatch.setattr(jobs, "run_command", commands.append)
    state = STATE.replace(mounted={"/var/run": MountedFileSystem("/run", "tmpfs", "run")})
    disks._attach(FstabMount("tmpfs", "/var/run", "tmpfs", "size=1m"), state, read_only=False)
    assert commands == [("mount", "-o", "remount,size=1m", "/run")]


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that makes links to one program the whole of PATH."""

    def install(program, names, status):
        (tmp_path / program).touch(0o755)
        for name in names.split():
            (tmp_path / name).symlink_to(program)
        monkeypatch.setenv("PATH", str(tmp_path))
        monkeypatch.setattr(jobs, "execute", lambda *_: status << 8)

    return install


@pytest.mark.parametrize(
    ("program", "names", "source", "fstype", "expected"),
    [
        ("busybox.nosuid", "fsck fsck.ext2", "/dev/a", "auto", SKIPPED),
        ("busybox", "fsck fsck.vfat", "LABEL=a", "vfat", SKIPPED),
        ("busybox", "fsck fsck.vfat", "/dev/a", "vfat", DONE),
        ("busybox", "fsck fsck.ext4", "LABEL=a", "ext4", DONE),
        ("other", "fsck fsck.ext2", "LABEL=a", "auto", DONE),
        ("other", "fsck", "/dev/a", "auto", SKIPPED),
        ("other", "fsck fsck.ext2", "/dev/a", "xfs", SKIPPED),
        ("other", "fsck.ext2", "/dev/a", "auto", SKIPPED),
        ("other", "fsck.ext2", "/dev/a", "ext2", DONE),
    ],
)
def test_sixth_field_runs_no_check_that_is_bound_to_fail(
    install, program, names, source, fstype, expected
):
    install(program, names, 0)
    check = ListedCheck(source, FstabMount(source, "/data", fstype))
    assert fsck.run_listed(check, STATE).outcome == expected


@pytest.mark.parametrize(
    ("program", "tag", "expected"),
    [
        ("busybox", "PARTUUID=1-02", SKIPPED),
        ("busybox", "LABEL=a", FAILED),
        ("other", "PARTUUID=1-02", FAILED),
    ],
)
def test_partition_that_busybox_cannot_seek_is_left_to_mount(install, program, tag, expected):
    install(program, "findfs", 1)
    assert fsck.look_up(tag, STATE).outcome == expected


@pytest.mark.parametrize("outcome", [RUNNING, NEEDS_REBOOT])
def test_next_master_awaits_and_obeys_the_check_of_the_root(monkeypatch, tmp_path, outcome):
    entry = FstabMount("/dev/a", "/", "ext4")
    state = STATE.replace(
        mounts=(entry,),
        jobs={disk_key("8:0"): JobState(outcome, media="8:0@1")},
        mounted={"/": MountedFileSystem("/", "ext4", "/dev/a", "8:0", is_writable=False)},
        media={"8:0": "8:0@1"},
    )
    monkeypatch.setattr(disks.DiskManager, "read_state", lambda _: state)
    monkeypatch.setattr(disks.DiskManager, "start_mount", lambda *_: pytest.fail("too early"))
    monkeypatch.setattr(jobs, "DIRECTORY", str(tmp_path))
    jobs.write(disk_key("8:0"), JobState(NEEDS_REBOOT))
    runner = BootRunner(print, SimpleNamespace())
    runner.configure(MachineSpec(), SystemState(progress=BootProgress(is_started=True)))
    with pytest.raises(RebootRequiredError):
        runner.run_steps([BootStep("mount /", entry)])


def test_directory_is_created_on_a_disk_that_an_initramfs_has_mounted():
    directory = MakeDirectories("/var/app")
    machine = MachineSpec(fstab=True, directories=(directory,))
    system = SystemState(fstab=(FstabEntry(FstabMount("/dev/a", "/var")),))
    assert directory not in [each.action for each in steps.plan_machine(machine, system)]
    system = system.replace(mounts=(MountedFileSystem("/var", "ext4", "/dev/a"),))
    assert directory in [each.action for each in steps.plan_machine(machine, system)]


def test_removed_disk_takes_the_mounts_of_its_files_with_it(monkeypatch, tmp_path):
    mounts = (
        FstabMount("/dev/a", "/data"),
        FstabMount("/data/www", "/srv", "none", "bind"),
        FstabMount("/srv/img", "/img", "none", "bind"),
        FstabMount("overlay", "/etc", "overlay", "lowerdir=/etc,upperdir=/data/etc"),
        FstabMount("//nas/share", "/nas", "cifs", "credentials=/data/secret"),
        FstabMount("/dev/b", "/data/other"),
        FstabMount("/data/other/db", "/db", "none", "bind"),
    )
    state = STATE.replace(
        mounts=mounts,
        jobs={mount_key(each): JobState(DONE) for each in mounts},
        mounted={each.target: MountedFileSystem(each.target, "ext4", "", "0:1") for each in mounts},
    )
    state = state.replace(jobs=state.jobs | {mount_key(mounts[0]): JobState(DONE, "", "0:1@1")})
    states = iter([state])
    detached = []
    monkeypatch.setattr(disks.DiskManager, "read_state", lambda _: next(states, STATE))
    monkeypatch.setattr(disks, "perform_action", lambda action: detached.append(action.target))
    monkeypatch.setattr(jobs, "DIRECTORY", str(tmp_path))
    monkeypatch.setattr(jobs, "start", jobs.perform)
    disks.DiskManager(MachineSpec(fstab=True), tuple(map(FstabEntry, mounts))).advance()
    assert detached == ["/etc", "/img", "/srv", "/data"]


@pytest.mark.parametrize(
    ("codes", "expected"),
    [
        ([0], DONE),
        ([1, 0], DONE),
        ([1, 1], DAMAGED),
        ([1, 4], DAMAGED),
        ([1, 8], FAILED),
        ([3], NEEDS_REBOOT),
        ([4], DAMAGED),
    ],
)
def test_repair_counts_only_if_the_disk_then_checks_clean(monkeypatch, codes, expected):
    remaining = iter(codes)
    monkeypatch.setattr(jobs, "execute", lambda _: next(remaining) << 8)
    assert fsck.run(("fsck", "/dev/a")).outcome == expected
    assert not list(remaining)


@pytest.mark.parametrize("presence", [(False, True), (True, False)], ids=["arrives", "leaves"])
def test_device_that_changes_during_a_snapshot_is_no_image_file(monkeypatch, presence):
    answers = chain(presence, repeat(presence[-1]))
    real_stat = os.stat

    def stat(path, **options):
        if path != "/dev/late":
            return real_stat(path, **options)
        if not next(answers):
            raise FileNotFoundError(path)
        return SimpleNamespace(st_mode=S_IFBLK, st_rdev=os.makedev(254, 16))

    monkeypatch.setattr(os, "stat", stat)
    numbers, images = disks._resolve_sources(["/dev/late"], [])
    assert list(numbers) == ["/dev/late"]
    assert not images


def test_link_that_is_removed_during_a_snapshot_is_a_missing_device(monkeypatch):
    monkeypatch.setattr(os.path, "islink", lambda path: path == "/dev/gone")
    assert disks._resolve_sources(["/dev/gone"], []) == ({"/dev/gone": ""}, {})
