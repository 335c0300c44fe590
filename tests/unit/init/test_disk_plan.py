"""When disks are checked and mounted, and which of them may be written to."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.fsck import list_named, map_names
from lowsuper.core.spec.fstab import FstabMount
from lowsuper.core.spec.hook import Mount
from lowsuper.core.spec.machine import FormatDisk
from lowsuper.init import check_plan, disk_plan
from lowsuper.init.check_plan import ListedCheck, Lookup
from lowsuper.init.disk_state import (
    DAMAGED,
    DEFERRED,
    NEEDS_REBOOT,
    PROTECTED,
    RUNNING,
    SKIPPED,
    DiskState,
    JobState,
    check_key,
    disk_key,
    format_key,
    lookup_key,
    mount_key,
)
from lowsuper.init.mount_order import list_visible, order_mounts
from lowsuper.init.steps import DONE, FAILED, MountedFileSystem
from lowsuper.linux.proc import MountInfo

ROOT = Mount("ext4", "/dev/root", "/")
DATA = Mount("ext4", "/dev/a", "/data")
OTHER = FstabMount("LABEL=b", "/other", "ext4")
BIND = Mount("none", "/data/www", "/srv", 0x1000)
DISKS = (ROOT, DATA, OTHER)
STATE = DiskState(
    mounts=(*DISKS, BIND),
    jobs={lookup_key("LABEL=b"): JobState(DONE, "/dev/b", "8:16@3")},
    mounted={"/": MountedFileSystem("/", "ext4", "/dev/root", "8:32", is_writable=False)},
    numbers={"/dev/a": "8:0", "/dev/link": "8:0", "/dev/b": "8:16", "/dev/c": "8:32"},
    media={"8:0": "8:0@2", "8:16": "8:16@3", "8:32": "8:32@1"},
)


def with_jobs(state, jobs):
    return state.replace(jobs=state.jobs | jobs)


def after_keys(*results, state=STATE):
    """Return the state after fsck keys have had these outcomes on the present media."""
    checks = tuple(parse_command(text) for text, _ in results)
    names = map_names(state.mounts)
    state = state.replace(checks=checks, named={check_key(x): list_named(x, names) for x in checks})
    for check, (_, outcome) in zip(checks, results, strict=True):
        job = JobState(outcome, media=check_plan.media_of_check(state, check))
        state = with_jobs(state, {check_key(check): job})
    return state


def list_faulty(state):
    return [each for each in DISKS if check_plan.find_fault(state, state.disk_of(each))]


def list_blocked(state):
    return [each for each in state.mounts if disk_plan.find_obstacle(state, each)]


@pytest.mark.parametrize("outcome", [DAMAGED, FAILED, NEEDS_REBOOT, RUNNING])
@pytest.mark.parametrize(
    ("failed", "passed", "expected"),
    [
        ("fsck -p /", "fsck -A -R -p", [ROOT]),
        ("fsck -p /dev/c", "fsck -y /", []),
        ("fsck -p LABEL=b", "fsck -y /data", [OTHER]),
        ("fsck -p /dev/disk/by-label/b", "fsck -y /data", [OTHER]),
        ("fsck -p LABEL=b", "e2fsck -y /dev/b", []),
        ("fsck -p /dev/link", "sh -c 'fsck -y /data/ >/dev/null'", []),
        ("fsck -A -p", "fsck -A -y", [ROOT, DATA, OTHER]),
        ("fsck -A -p", "fsck -p /", [DATA, OTHER]),
        ("fsck -A -p", 'fsck -p LABEL="b"', [ROOT, DATA]),
        ("fsck -p /dev/a LABEL=b", "fsck -y /data", [OTHER]),
        ("fsck -p /data", "fsck -y / /data", [DATA]),
        ("fsck -p /dev/a /dev/sd?", "true", [ROOT, DATA, OTHER]),
    ],
)
def test_only_a_key_for_one_disk_clears_it(failed, outcome, passed, expected):
    assert list_faulty(after_keys((failed, outcome), (passed, DONE))) == expected


def test_sixth_field_clears_no_damage_but_counts_under_every_name_of_its_disk():
    state = STATE.replace(listed=(FstabMount("/dev/link", "/elsewhere"),))
    assert disk_plan.next_preparation(state, DATA) == ListedCheck("8:0", state.listed[0])
    assert list_blocked(state) == [DATA, BIND]
    for outcome, expected in ((DONE, []), (SKIPPED, []), (FAILED, [DATA])):
        checked = with_jobs(state, {disk_key("8:0"): JobState(outcome, media="8:0@2")})
        assert (list_faulty(checked), list_blocked(checked)) == (expected, [BIND])
        assert DATA in list_faulty(after_keys(("/check", DAMAGED), state=checked))
    assert not disk_plan.next_preparation(after_keys(("fsck /data", DONE), state=state), DATA)


@pytest.mark.parametrize(
    ("key", "expected"),
    [("fsck -A", [ROOT, OTHER]), ("fsck /data /other", [OTHER]), ("fsck /data", [DATA])],
)
def test_sixth_field_decides_for_its_disk_if_a_shared_key_has_no_verdict(key, expected):
    checked = with_jobs(STATE, {disk_key("8:0"): JobState(DONE, media="8:0@2")})
    assert list_faulty(after_keys((key, FAILED), state=checked)) == expected


def test_sixth_field_spares_a_disk_that_stays_read_only_anyway():
    state = after_keys(("fsck -A", DAMAGED), state=STATE.replace(listed=(OTHER,)))
    assert disk_plan.next_preparation(state, OTHER) is None
    assert disk_plan.next_preparation(state.replace(protects=False), OTHER)


def test_key_gets_the_device_of_a_link_that_udev_has_yet_to_create():
    check = parse_command("fsck /dev/disk/by-label/b /dev/disk/by-label/x LABEL=b")
    expected = ["fsck", "/dev/b", "/dev/disk/by-label/x", "LABEL=b"]
    assert check_plan.list_arguments(STATE, check) == expected


def test_writable_root_is_not_blamed_for_a_check_that_refuses_it():
    state = STATE.replace(busy=frozenset({"8:32"}))
    assert list_faulty(after_keys(("fsck -A", FAILED), state=state)) == [DATA, OTHER]
    assert ROOT in list_faulty(after_keys(("fsck -A", DAMAGED), state=state))


def test_new_medium_is_checked_unless_it_is_mounted_elsewhere():
    state = after_keys(("fsck /data", DONE))
    assert disk_plan.next_preparation(state, DATA) is None
    state = state.replace(media=state.media | {"8:0": "8:0@9"})
    assert disk_plan.next_preparation(state, DATA) == state.checks[0]
    assert disk_plan.next_preparation(state.replace(busy=frozenset({"8:0"})), DATA) is None


def test_disk_that_a_shared_key_has_missed_is_not_writable():
    absent = STATE.replace(numbers=STATE.numbers | {"/dev/a": ""})
    state = after_keys(("fsck /dev/a /dev/b", DONE), state=absent)
    state = state.replace(numbers=STATE.numbers, busy=frozenset({"8:16"}))
    assert disk_plan.next_preparation(state, DATA) is None
    assert list_faulty(state) == [DATA]


def test_pending_check_delays_only_its_disk_and_the_later_keys_for_it():
    state = after_keys(("fsck /dev/a", RUNNING), ("fsck -y /data", DEFERRED), ("fsck /", DONE))
    assert list_blocked(state) == [DATA, BIND]
    assert [x for x in state.checks if check_plan.check_obstacle(state, x)] == [state.checks[1]]


def test_repeated_key_outdates_the_later_ones_that_cleared_it():
    state = after_keys(("fsck /data /other", FAILED), ("fsck /data", DONE), ("fsck /", DONE))
    assert check_plan.list_outdated(state, state.checks[0]) == [state.checks[1]]


def test_check_skips_mounted_disks_except_a_read_only_root():
    state = after_keys(("fsck /", ""), ("fsck /data", ""), ("fsck -A", ""))

    def list_skipped(*busy, is_resumed=False):
        now = state.replace(busy=frozenset(busy))
        return [
            x.argv[1] for x in now.checks if check_plan.find_busy(now, x, is_resumed=is_resumed)
        ]

    assert list_skipped(is_resumed=True) == []
    assert list_skipped("8:32") == ["/"]
    assert list_skipped("8:0", is_resumed=True) == ["/data", "-A"]


def test_check_may_run_without_its_device_because_it_may_create_it():
    state = after_keys(("fsck /dev/a", ""), state=STATE.replace(numbers={"/dev/a": ""}))
    assert not check_plan.check_obstacle(state, state.checks[0])


def test_pass_counts_for_a_device_that_the_key_created_but_not_for_a_swapped_medium():
    after = after_keys(("/unlock /dev/b /dev/a", DONE))
    (check,) = after.checks
    locked = after.replace(numbers=after.numbers | {"/dev/a": ""})
    assert check_plan.media_of_pass(locked, after, check) == "8:16@3 8:0@2"
    swapped = after.replace(media=after.media | {"8:0": "8:0@9"})
    assert check_plan.media_of_pass(after, swapped, check) == "8:16@3 8:0@2"


def test_label_is_sought_once_for_each_set_of_media():
    assert disk_plan.next_preparation(STATE.replace(jobs={}), OTHER) == Lookup("LABEL=b")
    state = STATE.replace(jobs={lookup_key("LABEL=b"): JobState(FAILED, media=STATE.all_media)})
    assert disk_plan.next_preparation(state, OTHER) is None
    assert disk_plan.describe(state, OTHER).state == "missing"
    assert disk_plan.next_preparation(state.replace(media={}), OTHER) == Lookup("LABEL=b")


def test_label_that_cannot_be_looked_up_may_be_any_damaged_disk():
    state = STATE.replace(jobs={lookup_key("LABEL=b"): JobState(SKIPPED)})
    assert list_faulty(after_keys(("fsck /dev/b", DAMAGED), state=state)) == [OTHER]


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
        (FstabMount("nas:/export", "/nas"), FAILED, "online", False),
        (FstabMount("nas:/export", "/nas"), FAILED, "offline", True),
        (FstabMount("nas:/export", "/nas"), DONE, "offline", False),
    ],
)
def test_mount_is_repeated_only_for_a_new_medium_or_network(mount, outcome, media, expected):
    state = STATE.replace(jobs={mount_key(mount): JobState(outcome, media=media)}, network="online")
    assert disk_plan.needs_mounting(state, mount) == expected


@pytest.mark.parametrize("outcome", [RUNNING, DONE, DAMAGED, DEFERRED])
def test_key_for_the_root_applies_after_its_entry_in_fstab(outcome):
    entry = FstabMount("/dev/c", "/")
    jobs = {mount_key(entry): JobState(outcome), mount_key(ROOT): JobState(DEFERRED)}
    mounted = {"/": STATE.mounted["/"].replace(is_writable=True)}
    state = STATE.replace(mounts=(entry, ROOT, DATA), jobs=jobs, mounted=mounted)
    assert list_blocked(state) == [ROOT] * (outcome == RUNNING)
    assert disk_plan.needs_mounting(state, ROOT) == (outcome in (DONE, DAMAGED))


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (None, FAILED),
        (MountedFileSystem("/other", "ext4"), DONE),
        (MountedFileSystem("/other", "ext4", is_writable=False), PROTECTED),
        (MountedFileSystem("/other", "squashfs", is_writable=False), DONE),
    ],
)
def test_kernel_decides_whether_a_mount_has_succeeded(found, expected):
    after = STATE.replace(mounted={"/other": found} if found else {})
    assert disk_plan.judge(OTHER, "", STATE, after).outcome == expected


@pytest.mark.parametrize(("options", "expected"), [("defaults", DONE), ("noatime,rw", PROTECTED)])
def test_root_that_keeps_its_mode_is_not_taken_for_write_protected(options, expected):
    entry = FstabMount("/dev/root", "/", "auto", options)
    assert disk_plan.judge(entry, "", STATE, STATE).outcome == expected


def test_run_is_remounted_and_never_replaced():
    state = STATE.replace(mounted={"/var/run": MountedFileSystem("/run", "tmpfs", "run")})
    assert disk_plan.is_remount(state, FstabMount("tmpfs", "/var/run", "tmpfs"))
    assert disk_plan.hides_records(state, FstabMount("LABEL=x", "/var/run"))


def with_format(job, device="/dev/a", **changes):
    action = FormatDisk(device, parse_command("mkfs"))
    state = after_keys(("fsck /dev/a", DONE), state=STATE.replace(formats=(action,), **changes))
    return with_jobs(state, {format_key(action): job})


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
    assert bool(check_plan.check_obstacle(state, state.checks[0])) == waits
    assert list_blocked(state) == [DATA] * waits + [BIND]


def test_partitions_and_labels_wait_for_the_formatting_of_a_disk():
    numbers = STATE.numbers | {"/dev/disk": "8:64"}
    state = with_format(JobState(RUNNING), "/dev/disk", numbers=numbers, wholes={"8:0": "8:64"})
    assert check_plan.check_obstacle(state, state.checks[0])
    assert list_blocked(state) == [DATA, BIND]
    assert disk_plan.next_preparation(state, FstabMount("LABEL=new", "/new")) is None


def test_mount_follows_the_one_that_would_cover_it_unless_that_uses_it():
    inner = FstabMount("LABEL=x", "/data/www")
    assert order_mounts((inner, BIND, OTHER, DATA, ROOT)) == (ROOT, OTHER, DATA, inner, BIND)
    overlay = Mount("overlay", "none", "/data", 0, "lowerdir=/data,upperdir=/data/www/up")
    assert order_mounts((inner, overlay)) == (inner, overlay)


def test_root_becomes_read_only_no_earlier_than_it_is_written():
    locked = ROOT.replace(flags=1)
    assert order_mounts((DATA, ROOT, OTHER, locked)) == (ROOT, DATA, OTHER, locked)


def test_covered_mounts_are_not_visible():
    places = [(0, "/"), (1, "/a/b"), (2, "/a/b/c"), (1, "/a"), (4, "/a/d")]
    table = [
        MountInfo(number, "", "/", point, "", "", "", parent)
        for number, (parent, point) in enumerate(places, 1)
    ]
    assert [each.mount_point for each in list_visible(table)] == ["/", "/a", "/a/d"]


@pytest.mark.parametrize("outcome", [DONE, DAMAGED, PROTECTED])
@pytest.mark.parametrize(
    ("view", "device"),
    [
        (BIND, "8:0"),
        (FstabMount("/link/www", "/srv", "none", "bind,ro"), "8:0"),
        (FstabMount("overlay", "/srv", "overlay", "lowerdir=/usr:/data/www"), "0:50"),
    ],
)
def test_view_of_a_disk_has_its_state(view, device, outcome):
    mounted = {
        "/data": MountedFileSystem("/data", "ext4", "/dev/a", "8:0", is_writable=outcome == DONE),
        "/srv": MountedFileSystem("/srv", "ext4", "/dev/a", device),
    }
    state = STATE.replace(mounts=(DATA, view), mounted=mounted)
    state = with_jobs(state, {mount_key(DATA): JobState(outcome), mount_key(view): JobState(DONE)})
    status = disk_plan.describe(state, view)
    assert status.state == disk_plan.describe(state, DATA).state
    assert status.is_available == (outcome == DONE)


def test_bind_mount_stays_damaged_when_its_source_is_unmounted():
    found = MountedFileSystem("/srv", "ext4", "/dev/a", "8:0", is_writable=False)
    state = STATE.replace(mounted={"/srv": found})
    state = with_jobs(state, {disk_key("8:0"): JobState(DAMAGED, media="8:0@2")})
    status = disk_plan.describe(state, BIND)
    assert (status.state, status.is_available) == (DAMAGED, False)
