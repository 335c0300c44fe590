"""When late disks are checked and mounted."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.fstab import FstabMount
from lowsuper.core.spec.hook import Mount
from lowsuper.core.spec.machine import FormatDisk
from lowsuper.init.disk_plan import (
    ALL_DEVICES,
    DAMAGED,
    DEFERRED,
    NEEDS_REBOOT,
    RUNNING,
    DiskState,
    JobState,
    check_key,
    format_key,
    mount_key,
)
from lowsuper.init.steps import DONE, FAILED, MountedFileSystem

DATA, OTHER = Mount("ext4", "/dev/a", "/data"), Mount("ext4", "/dev/b", "/other")
BIND = Mount("none", "/data/www", "/srv")
CHECK = parse_command("fsck -p /dev/a")
STATE = DiskState(
    checks=(CHECK,),
    mounts=(DATA, OTHER, BIND),
    jobs={check_key(CHECK): JobState(FAILED)},
    mounted={},
    numbers={"/dev/a": "8:0", "/dev/b": "8:16"},
    media={"8:0": "8:0@2", "8:16": "8:16@3"},
    busy=frozenset(),
)


@pytest.mark.parametrize(
    ("mount", "outcome", "media", "expected"),
    [
        (DATA, "", "", False),
        (DATA, DEFERRED, "", True),
        (DATA, FAILED, "8:0@2", False),
        (DATA, FAILED, "8:0@1", True),
        (DATA, DONE, "8:0@2", False),
        (DATA, DONE, "8:0@1", True),
        (BIND, DONE, "8:0@2", False),
    ],
)
def test_mount_is_repeated_only_for_a_new_medium(mount, outcome, media, expected):
    state = STATE.replace(jobs={mount_key(mount): JobState(outcome, media=media)})
    assert state.needs_mounting(mount) == expected


def test_running_check_delays_only_the_mounts_of_its_disk():
    state = STATE.replace(jobs={check_key(CHECK): JobState(RUNNING)})
    assert [each for each in state.mounts if state.mount_obstacle(each)] == [DATA, BIND]


@pytest.mark.parametrize("outcome", [RUNNING, DONE, FAILED])
def test_remounts_of_the_root_take_turns(outcome):
    entry, key = FstabMount("/dev/b", "/"), Mount("ext4", "/dev/root", "/")
    jobs = STATE.jobs | {mount_key(entry): JobState(outcome), mount_key(key): JobState(DEFERRED)}
    state = STATE.replace(mounts=(entry, key, DATA), jobs=jobs)
    assert [x for x in state.mounts if state.mount_obstacle(x)] == [key] * (outcome == RUNNING)


@pytest.mark.parametrize(
    ("outcome", "expected"), [(DONE, True), (DAMAGED, True), (DEFERRED, False)]
)
def test_key_for_the_root_still_applies_after_fstab_has_made_it_writable(outcome, expected):
    entry, key = FstabMount("/dev/b", "/"), Mount("ext4", "/dev/root", "/")
    jobs = {mount_key(entry): JobState(outcome), mount_key(key): JobState(DEFERRED)}
    state = STATE.replace(
        mounts=(entry, key), jobs=jobs, mounted={"/": MountedFileSystem("/", "ext4")}
    )
    assert state.needs_mounting(key) == expected
    assert not state.replace(jobs=jobs | {mount_key(key): JobState(DONE)}).needs_mounting(key)


def test_new_disk_is_checked_unless_it_is_mounted_elsewhere():
    assert STATE.next_check(DATA) == CHECK
    assert STATE.replace(busy=frozenset({"8:0"})).next_check(DATA) is None


def test_check_may_run_without_its_device_because_it_may_create_it():
    assert not STATE.replace(numbers={"/dev/a": ""}).check_obstacle(CHECK)


def with_format(job, device="/dev/a", **changes):
    action = FormatDisk(device, parse_command("mkfs"))
    return STATE.replace(formats=(action,), jobs=STATE.jobs | {format_key(action): job}, **changes)


@pytest.mark.parametrize(
    ("job", "is_due", "waits"),
    [
        (JobState(), False, False),  # the key was not part of this boot
        (JobState(DEFERRED), True, True),
        (JobState(RUNNING, media="8:0@2"), False, True),
        (JobState(DONE, media="8:0@2"), False, False),
        (JobState(FAILED, media="8:0@2"), False, False),
        (JobState(DONE, media="8:0@1"), True, True),
    ],
)
def test_each_medium_is_formatted_once_before_its_check_and_mount(job, is_due, waits):
    state = with_format(job)
    assert state.is_format_due(state.formats[0]) == is_due
    assert bool(state.check_obstacle(CHECK)) == bool(state.mount_obstacle(DATA)) == waits
    assert state.mount_obstacle(OTHER) is None


def test_partitions_and_labels_wait_for_the_formatting_of_a_disk():
    numbers = {"/dev/disk": "8:0", "/dev/a": "8:1", "/dev/b": "8:16"}
    state = with_format(JobState(RUNNING), "/dev/disk", numbers=numbers, disks={"8:1": "8:0"})
    assert state.check_obstacle(CHECK)
    assert state.mount_obstacle(DATA)
    assert state.mount_obstacle(FstabMount("LABEL=data", "/labeled"))
    assert state.mount_obstacle(OTHER) is None


@pytest.mark.parametrize(
    ("failed", "passed", "expected"),
    [
        ("fsck -p /", "fsck -A -R -p", [DATA, OTHER]),
        ("fsck -p LABEL=a", "fsck -p LABEL=b", [DATA, OTHER]),
        ("fsck -p LABEL=a", "e2fsck -y LABEL=a", []),
        ("fsck -A -p", "fsck -A -y", []),
        ("fsck -A -p", "fsck -p /", [DATA, OTHER]),
        ("fsck -A -p", "fsck -p /other", [DATA]),
        ("fsck -A -p", "sh -c 'fsck -p /other/'", [DATA]),
        ("fsck -A -p", "fsck -p /dev/b", [DATA, OTHER]),
        ("fsck -p /dev/a", "fsck -A -p", [DATA]),
        ("fsck -p /dev/a", "fsck -y /dev/a", []),
        ("fsck -p /data", "fsck -y / /data", []),
        ("fsck -p / /data", "fsck -y /data", [OTHER]),
        ("fsck -p /data", "fsck -A -y", [DATA, OTHER]),
    ],
)
def test_later_check_clears_only_the_damage_that_it_examined(failed, passed, expected):
    first, second = checks = parse_command(failed), parse_command(passed)
    jobs = {check_key(first): JobState(DAMAGED), check_key(second): JobState(DONE)}
    state = STATE.replace(checks=checks, jobs=jobs)
    found = [x for x in (DATA, OTHER) if state.find_damaged(x) & {state.device_of(x), ALL_DEVICES}]
    assert found == expected


@pytest.mark.parametrize(
    ("failed", "passed", "expected"),
    [
        ("fsck -p LABEL=data", ["fsck -y /data"], []),
        ("fsck -p /data", ["fsck -y LABEL=data"], []),
        ("fsck -p / /data", ["fsck -y /data", "fsck -y LABEL=root"], []),
        ("fsck -A -p", ["fsck -p LABEL=root"], ["LABEL=data"]),
        ("fsck -p LABEL=other", ["fsck -p /"], ["LABEL=data"]),
    ],
)
def test_label_and_mount_point_name_the_same_disk(failed, passed, expected):
    checks = tuple(map(parse_command, (failed, *passed)))
    jobs = {check_key(x): JobState(DAMAGED if x is checks[0] else DONE) for x in checks}
    fstab = FstabMount("LABEL=root", "/"), FstabMount("LABEL=data", "/data")
    state = STATE.replace(
        checks=checks, jobs=jobs, mounts=(*fstab, Mount("ext4", "/dev/root", "/"))
    )
    assert [each.source for each in state.mounts if state.find_damaged(each)] == expected


def test_skipped_check_of_a_mount_point_does_not_hide_a_late_demand_for_a_reboot():
    every, own = checks = parse_command("fsck -A -p"), parse_command("fsck -p /data")
    jobs = {check_key(every): JobState(NEEDS_REBOOT), check_key(own): JobState(DEFERRED)}
    state = STATE.replace(checks=checks, jobs=jobs)
    assert state.next_check(DATA) is None
    assert state.find_damaged(DATA) == {ALL_DEVICES}


@pytest.mark.parametrize("outcome", [DONE, DAMAGED, FAILED, DEFERRED])
def test_root_is_exempt_from_the_damage_of_other_disks_only_if_its_check_passes(outcome):
    root = Mount("ext4", "/dev/root", "/")
    every, own = checks = parse_command("fsck -A -p"), parse_command("fsck -p /")
    jobs = {check_key(every): JobState(DAMAGED), check_key(own): JobState(outcome)}
    state = STATE.replace(checks=checks, jobs=jobs, mounts=(root, DATA))
    assert state.find_damaged(root) == (set() if outcome == DONE else {ALL_DEVICES})
    assert state.find_damaged(DATA) == {ALL_DEVICES}
