"""Decides when a disk is checked, and whether it may be written to. Nothing here does any I/O.

A disk's own check is each fsck key that names only that disk, or else `fsck -p DEVICE` if fstab
asks for it. Any other key can count against a disk, but never for it.

A key that names no file system, or several, fails `lowsuper check` but still runs at boot. Its
failure counts against each disk that it may have meant, until a later key of that disk passes; if
it reported no damage, fstab's check suffices. Bind mounts and overlays share their disk's state.
fstab's check skips a write-protected disk. A reboot request is obeyed, except for a data disk or a
background check.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.spec.fsck import convert_link
from lowsuper.init.disk_state import (
    DAMAGED,
    DEFERRED,
    NEEDS_REBOOT,
    RUNNING,
    SKIPPED,
    check_key,
    disk_key,
    is_tag,
    lookup_key,
)
from lowsuper.init.steps import DONE, FAILED
lazy from lowsuper.core.spec.fstab import FstabMount
lazy from lowsuper.core.spec.values import Command
lazy from lowsuper.init.disk_state import DiskState, JobState

HAS_ERRORS = "has uncorrected errors"
IS_UNCHECKED = "has not passed its check"
_FAULTS = {
    DAMAGED: HAS_ERRORS,
    NEEDS_REBOOT: HAS_ERRORS,
    FAILED: IS_UNCHECKED,
    RUNNING: IS_UNCHECKED,
}


class Lookup(Record):
    """Find the device that has a label or UUID."""

    tag: str


class ListedCheck(Record):
    """Run the check that the sixth field of an fstab entry asks for."""

    disk: str
    entry: FstabMount


class Scope(Record):
    """The disks that a check names. If there are none, it may mean any."""

    disks: tuple[str, ...] = ()

    def is_only(self, disk: str) -> bool:
        """Return whether this is the own check of a disk."""
        return self.disks == (disk,)


def find_scope(state: DiskState, check: Command | ListedCheck) -> Scope:
    """Return the disks of a check."""
    if isinstance(check, ListedCheck):
        return Scope((check.disk,))
    disks = tuple(dict.fromkeys(map(state.resolve, state.named[check_key(check)])))
    sources = {each.source for each in state.mounts}
    for disk in disks:
        if disk not in sources and state.job(lookup_key(disk)).outcome == SKIPPED:
            return Scope()  # nothing tells which disk has this label
    return Scope(disks)


def _may_mean(state: DiskState, scope: Scope, disk: str) -> bool:
    """Return whether a check may concern a disk."""
    if not scope.disks or disk in scope.disks or state.wholes.get(disk) in scope.disks:
        return True
    # A label that cannot be looked up may be that of any device.
    devices = [each for each in scope.disks if each in state.media and each != state.root_disk]
    return bool(devices) and state.job(lookup_key(disk)).outcome == SKIPPED


def _overlap(state: DiskState, one: Scope, other: Scope) -> bool:
    if not one.disks or not other.disks:
        return True
    return any(_may_mean(state, one, disk) for disk in other.disks)


def list_checks(state: DiskState, disk: str) -> list[Command]:
    """Return the fsck keys that may concern a disk, in order."""
    return [each for each in state.checks if _may_mean(state, find_scope(state, each), disk)]


def media_of_check(state: DiskState, check: Command | ListedCheck) -> str:
    """Identify the present media of the disks that a check names."""
    return " ".join(filter(None, map(state.medium_of, find_scope(state, check).disks)))


def media_of_pass(before: DiskState, after: DiskState, check: Command) -> str:
    """Identify the media that a passing key has seen, including those of devices it has created.

    A script that unlocks or assembles a disk would fail if it ran again.
    """
    earlier = media_of_check(before, check)
    later = media_of_check(after, check)
    return later if set(earlier.split()) <= set(later.split()) else earlier


def list_arguments(state: DiskState, check: Command) -> list[str]:
    """Return the command of an fsck key, with devices in place of links that udev creates later."""
    arguments = []
    for argument in check.argv:
        tag = convert_link(argument)
        path = state.path_of(tag)
        is_link = tag != argument
        is_found = path != tag
        arguments.append(path if is_link and is_found else argument)
    return arguments


def find_listed_check(state: DiskState, disk: str) -> ListedCheck | None:
    """Return the check that fstab asks for, under any of a disk's names, unless a key has it."""
    for check in list_checks(state, disk):
        if find_scope(state, check).is_only(disk):
            return None
        if state.protects and state.job(check_key(check)).outcome == DAMAGED:
            return None  # it stays read-only anyway, and a failing disk should be spared
    entry = next((each for each in state.listed if state.disk_of(each) == disk), None)
    return None if entry is None else ListedCheck(disk, entry)


def read_record(state: DiskState, disk: str) -> JobState:
    """Return a disk's own record, which is empty if it is about an earlier medium."""
    record = state.job(disk_key(disk))
    is_current = record.outcome == RUNNING or record.media == state.medium_of(disk)
    return record if is_current else record.replace(outcome="")


def find_fault(state: DiskState, disk: str) -> str:
    """Return why a disk must not be written to, as a phrase that follows its name, or ""."""
    record = read_record(state, disk)
    # Of a disk's own keys, the last one decides.
    fault = _FAULTS.get(record.outcome, "")
    for check in list_checks(state, disk):
        job = state.job(check_key(check))
        scope = find_scope(state, check)
        if scope.is_only(disk) and _has_passed(state, job, disk):
            fault = ""
        elif job.outcome == FAILED and _is_exempt(state, scope, disk):
            continue
        elif job.outcome in _FAULTS and fault != HAS_ERRORS:
            fault = _FAULTS[job.outcome]
        elif record.outcome != DONE and _has_missed(state, check, disk):
            fault = fault or IS_UNCHECKED
    return fault


def _is_exempt(state: DiskState, scope: Scope, disk: str) -> bool:
    """Return whether a key that ended without a verdict says nothing about a disk.

    `fsck -A` does so if any one disk is missing, or the kernel has mounted the root writable.
    """
    if read_record(state, disk).outcome == DONE and not scope.is_only(disk):
        return True
    return not scope.disks and state.is_in_use(disk)


def _has_passed(state: DiskState, job: JobState, disk: str) -> bool:
    return job.outcome == DONE and job.media == state.medium_of(disk)


def _has_missed(state: DiskState, check: Command, disk: str) -> bool:
    """Return whether a key names a disk, but has not run since its medium appeared."""
    if disk not in find_scope(state, check).disks or state.is_in_use(disk):
        return False
    job = state.job(check_key(check))
    return job.outcome != DONE or f" {state.medium_of(disk)} " not in f" {job.media} "


def find_busy(state: DiskState, check: Command, *, is_resumed: bool) -> str:
    """Return a mounted disk that an fsck key might write to, or "" if there is none.

    A key that names no disk might check any, so once the boot has begun it needs all to be unused.
    """
    # The check of a mounted disk is skipped with a message, except that of a read-only root.
    if named := state.named[check_key(check)]:
        return next((each for each in named if state.is_in_use(state.resolve(each))), "")
    return "a disk" if is_resumed and not state.busy.isdisjoint(state.media) else ""


def is_due(state: DiskState, check: Command) -> bool:
    """Return whether an fsck key was put off, or one of its disks has a new medium."""
    job = state.job(check_key(check))
    scope = find_scope(state, check)
    if not scope.disks:
        return job.outcome == DEFERRED  # later, it might write to a mounted disk
    media = media_of_check(state, check)
    if job.outcome == RUNNING or not media or any(map(state.is_in_use, scope.disks)):
        return False
    return job.outcome in ("", DEFERRED) or job.media != media


def is_pending(state: DiskState, check: Command) -> bool:
    """Return whether an fsck key is running or has yet to run."""
    return state.job(check_key(check)).outcome == RUNNING or is_due(state, check)


def check_obstacle(state: DiskState, check: Command) -> str:
    """Return why an fsck key cannot start yet, or "". A script may create a missing device."""
    named = state.named[check_key(check)]
    if paths := state.reserved.intersection(named):
        return f"{min(paths)} is the boot record; the data disk is missing"
    if tag := next(filter(state.needs_lookup, named), ""):
        return f"looking for {tag}"
    scope = find_scope(state, check)
    position = state.checks.index(check)
    for index, other in enumerate(state.checks):
        is_running = state.job(check_key(other)).outcome == RUNNING
        goes_first = is_running or (index < position and is_due(state, other))
        if other != check and goes_first and _overlap(state, scope, find_scope(state, other)):
            return f"waiting for {other.text}"
    if any(read_record(state, disk).outcome == RUNNING for disk in scope.disks):
        return "waiting for fsck"
    return state.format_obstacle(scope.disks)


def list_outdated(state: DiskState, check: Command) -> list[Command]:
    """Return the later keys that must run again after a key, since they could clear its failure."""
    scope = find_scope(state, check)
    outdated = []
    for later in state.checks[state.checks.index(check) + 1 :]:
        disks = find_scope(state, later).disks
        has_passed = state.job(check_key(later)).outcome == DONE
        if has_passed and later != check and len(disks) == 1 and disks[0] in scope.disks:
            outdated.append(later)
    return outdated


def find_lookup(state: DiskState, sources: list[str]) -> Lookup | None:
    """Return a lookup that one of the sources needs, and that can start now."""
    for tag in filter(state.needs_lookup, sources):
        if state.job(lookup_key(tag)).outcome != RUNNING and not state.format_obstacle([tag]):
            return Lookup(tag)
    return None


def next_lookup(state: DiskState, check: Command) -> Lookup | None:
    """Return a lookup that has to run before an fsck key."""
    return find_lookup(state, state.named[check_key(check)])


def list_aliases(state: DiskState, disk: str) -> list[str]:
    """Return the labels and UUIDs of checks, any of which may be another name of a disk."""
    if disk not in state.media:
        return []
    names = [each.source for each in state.listed]
    for named in state.named.values():
        names += named
    if disk == state.root_disk:  # it must not wait for a data disk that hangs
        others = {each.source for each in (*state.mounts, *state.listed)}
        names = [each for each in names if each not in others]
    return list(filter(is_tag, names))


def next_check(state: DiskState, disk: str) -> Command | ListedCheck | None:
    """Return the check that can start now, and that has to run before a disk is mounted."""
    for check in list_checks(state, disk):
        if is_pending(state, check):
            can_start = is_due(state, check) and not check_obstacle(state, check)
            return check if can_start else None
    if read_record(state, disk).outcome or state.format_obstacle([disk]):
        return None
    return find_listed_check(state, disk)


def find_awaited(state: DiskState, disk: str) -> str:
    """Return the check that the mounts of a disk have to wait for, or ""."""
    for check in list_checks(state, disk):
        if is_pending(state, check):
            return check.text
    outcome = read_record(state, disk).outcome
    if outcome == RUNNING or (not outcome and find_listed_check(state, disk)):
        return "fsck"
    return ""
