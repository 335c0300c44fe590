"""Decides when a file system can be created, checked and mounted, without doing any I/O.

The same rules apply during the boot and to disks that appear later. `init.disks` collects the facts
and starts the jobs.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.spec.devices import PENDING, DeviceStatus, is_within
from lowsuper.core.spec.fstab import FstabMount
from lowsuper.init.steps import (
    DONE,
    FAILED,
    READ_ONLY,
    device_arguments,
    is_standard_mount,
    list_words,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from lowsuper.core.spec.hook import Mount
    from lowsuper.core.spec.machine import FormatDisk
    from lowsuper.core.spec.values import Command
    from lowsuper.init.steps import MountedFileSystem

    AnyMount = Mount | FstabMount

# Outcomes of a job, in addition to DONE and FAILED.
DEFERRED = "deferred"
RUNNING = "running"
DAMAGED = "damaged"
NEEDS_REBOOT = "reboot"
ALL_DEVICES = "*"
_TAGS = ("UUID=", "LABEL=", "PARTUUID=", "PARTLABEL=")


class JobState(Record):
    """The state of the latest attempt to check, mount or configure a device."""

    outcome: str = ""  # empty if the step is not part of this boot
    detail: str = ""  # for messages; while RUNNING, the pid and start time
    media: str = ""  # identifies the hardware; the step is repeated only if this changes


def format_key(action: FormatDisk) -> str:
    """Return the job key of an mkfs key."""
    return f"mkfs {action.device}"


def check_key(command: Command) -> str:
    """Return the job key of an fsck command."""
    return f"fsck {command.text}"


def mount_key(mount: AnyMount) -> str:
    """Return the job key of a mount."""
    return f"mount {mount.source} {mount.target}"


def is_tagged(mount: AnyMount) -> bool:
    """Return whether a mount's device is given by label or UUID, and so is unknown in advance."""
    return mount.source.startswith(_TAGS)


def is_read_only(mount: AnyMount) -> bool:
    """Return whether a mount is configured as read-only."""
    if isinstance(mount, FstabMount):
        return "ro" in mount.data.split(",")
    return bool(mount.flags & READ_ONLY)


class DiskState(Record):
    """The configured checks and mounts, and a snapshot of their devices and jobs."""

    checks: tuple[Command, ...]
    mounts: tuple[AnyMount, ...]
    jobs: Mapping[str, JobState]
    mounted: Mapping[str, MountedFileSystem]  # the top mount at each configured target
    numbers: Mapping[str, str]  # MAJOR:MINOR by path; "" if missing; no entry if not a disk
    media: Mapping[str, str]  # see `linux.devices.list_media`
    busy: frozenset[str]  # MAJOR:MINOR of all mounted devices
    reserved: frozenset[str] = frozenset()  # configured paths that refer to the boot record
    formats: tuple[FormatDisk, ...] = ()
    disks: Mapping[str, str] = {}  # with `formats`, the disk of each partition, as MAJOR:MINOR

    def job_of(self, mount: AnyMount) -> JobState:
        """Return the state of a mount's job."""
        return self.jobs.get(mount_key(mount), JobState())

    def find_mounted(self, mount: AnyMount) -> MountedFileSystem | None:
        """Return the file system at a mount's target, unless the mount has yet to replace it."""
        found = self.mounted.get(mount.target)
        if found is not None and self.job_of(mount).outcome in (DEFERRED, FAILED):
            is_initial = not found.is_writable if mount.target == "/" else is_standard_mount(found)
            return None if is_initial else found
        return found

    def device_of(self, mount: AnyMount) -> str:
        """Return MAJOR:MINOR of a mount's block device, or "" if it has none or it is unknown."""
        found = self.mounted.get(mount.target)
        if found is not None and found.device in self.media:
            return found.device  # the source may be a placeholder such as /dev/root
        return self.numbers.get(mount.source, "")

    def checked_devices(self, check: Command) -> list[str]:
        """Return MAJOR:MINOR of the present devices of a check; ALL_DEVICES if it names none."""
        named = [self.numbers[path] for path in device_arguments(check) if path in self.numbers]
        return list(filter(None, named)) if named else [ALL_DEVICES]

    def checks_only_data_disks(self, check: Command) -> bool:
        """Return whether a check names devices, all of which have yet to be mounted below /."""
        sources = {each.source for each in self.mounts if each.target != "/"}
        named = set(device_arguments(check))
        is_unused = self.busy.isdisjoint(self.checked_devices(check))
        return bool(named) and named <= sources and is_unused

    def media_of_format(self, action: FormatDisk) -> str:
        """Identify the medium that an mkfs key would examine, or return "" if there is none."""
        return self.media.get(self.numbers.get(action.device, ""), "")

    def is_format_due(self, action: FormatDisk) -> bool:
        """Return whether the device of an mkfs key has appeared since the last attempt."""
        job = self.jobs[format_key(action)]
        media = self.media_of_format(action)
        return job.outcome not in ("", RUNNING) and media not in ("", job.media)

    def find_formats(self, devices: Collection[str]) -> list[FormatDisk]:
        """Return the mkfs keys for some devices, or for the disks that they are partitions of."""
        wanted = {*devices, *map(self.disks.get, devices)} - {"", None}
        return [x for x in self.formats if {ALL_DEVICES, self.numbers.get(x.device)} & wanted]

    def format_obstacle(self, devices: Collection[str]) -> str:
        """Return which mkfs key the checks and mounts of some devices must wait for, or ""."""
        for each in self.find_formats(devices):
            if self.jobs[format_key(each)].outcome == RUNNING or self.is_format_due(each):
                return f"waiting for {format_key(each)}"
        return ""

    def media_of_check(self, check: Command) -> str:
        """Identify the media that a check would examine."""
        if any(tag in check.text for tag in _TAGS):
            return " ".join(self.media.values())
        return " ".join(self.media.get(number, "") for number in self.checked_devices(check))

    def media_of(self, mount: AnyMount) -> str:
        """Identify the media that a mount might use."""
        if is_tagged(mount):
            return " ".join(self.media.values())
        return self.media.get(self.device_of(mount), "")

    def find_checks(self, mount: AnyMount) -> list[Command]:
        """Return the checks that may concern a mount."""
        if device := self.device_of(mount):
            wanted = {device, ALL_DEVICES}
            return [each for each in self.checks if wanted.intersection(self.checked_devices(each))]
        return list(filter(self.checked_devices, self.checks)) if is_tagged(mount) else []

    def find_damaged(self, mount: AnyMount) -> set[str]:
        """Return the devices whose last check left errors, as far as they concern a mount.

        ALL_DEVICES stands for the errors of checks that name no device. Another such check may
        examine other disks, so it clears only those that it names. Two checks without any name are
        taken to examine the same disks.
        """
        damaged: set[str] = set()
        unlocated: set[frozenset[str]] = set()  # for each failure, the names yet to be cleared
        for check in self.checks:
            outcome = self.jobs[check_key(check)].outcome
            devices = self.checked_devices(check)
            names = self._find_names(check)
            if outcome in (DAMAGED, NEEDS_REBOOT):
                if ALL_DEVICES in devices:
                    unlocated.add(names)
                else:
                    damaged.update(devices)
            elif outcome == DONE and ALL_DEVICES in devices:
                is_named = mount.source in names or mount.target in names
                remaining = {x - names for x in unlocated if x - names or (names and not x)}
                unlocated = set() if is_named else remaining
            elif outcome == DONE:
                damaged.difference_update(devices)
        return damaged | {ALL_DEVICES} if unlocated else damaged

    def _find_names(self, check: Command) -> frozenset[str]:
        """Return the mount points in a check. A label or UUID in fstab stands for its target."""
        targets = {"/", *(each.target for each in self.mounts)}
        words = (x.rstrip("/") or x for x in list_words(check))
        names = {x for x in words if x in targets or x.startswith(_TAGS)}
        tagged = {(x.source, x.target) for x in self.mounts if is_tagged(x) and x.source in names}
        return frozenset(names - {x for x, _ in tagged} | {x for _, x in tagged})

    def find_parents(self, mount: AnyMount) -> list[AnyMount]:
        """Return the earlier mounts that hold a mount's target, source or overlay directories."""
        options = mount.data.replace("=", ",").replace(":", ",").split(",")
        parents = []
        for other in self.mounts:
            if other.target == mount.target:
                break
            paths = (mount.target, mount.source, *options)
            if other.target != "/" and any(is_within(path, other.target) for path in paths):
                parents.append(other)
        return parents

    def check_obstacle(self, check: Command) -> str:
        """Return why a check cannot start yet, or "". A script may create a missing device."""
        if paths := self.reserved.intersection(device_arguments(check)):
            return f"{min(paths)} is the boot record; the data disk is missing"
        devices = set(self.checked_devices(check))
        for other in self.checks:
            if other != check and self.jobs[check_key(other)].outcome == RUNNING:
                others = set(self.checked_devices(other))
                if devices & others or ALL_DEVICES in devices | others:
                    return f"waiting for {other.text}"
        return self.format_obstacle(devices)

    def mount_obstacle(self, mount: AnyMount) -> DeviceStatus | None:
        """Return why a file system cannot be mounted yet, or None."""
        if self.numbers.get(mount.source) == "" and mount.target != "/":
            return None if self.device_of(mount) else _absent(mount)
        if RUNNING in self._find_other_remounts(mount):  # mount(8) can restore the earlier flags
            return DeviceStatus(PENDING, "remounting /")
        for parent in self.find_parents(mount):
            if parent.target not in self.mounted:
                is_pending = self.describe(parent).state == PENDING
                state = PENDING if is_pending else "missing"
                return DeviceStatus(state, f"{parent.target} is not mounted")
        device = self.device_of(mount) or (ALL_DEVICES if is_tagged(mount) else "")
        if obstacle := self.format_obstacle([device]):
            return DeviceStatus(PENDING, obstacle)
        for check in self.find_checks(mount):
            job = self.jobs[check_key(check)]
            if job.outcome == RUNNING or (job.outcome == DEFERRED and self._is_due(check, mount)):
                return DeviceStatus(PENDING, f"waiting for {check.text}")
        return None

    def _find_other_remounts(self, mount: AnyMount) -> set[str]:
        """Return the outcomes of the root's other mounts, as fstab and a key may both name it."""
        others = (x for x in self.mounts if x != mount and x.target == mount.target == "/")
        return {self.job_of(each).outcome for each in others}

    def is_removed(self, mount: AnyMount) -> bool:
        """Return whether a file system is still mounted although its medium is gone."""
        found = self.mounted.get(mount.target)
        job = self.job_of(mount)
        if found is None or mount.target == "/" or job.outcome not in (DONE, DAMAGED):
            return False
        number = job.media.partition("@")[0]
        # Btrfs and FUSE report an anonymous device, and Btrfs can survive the loss of a disk.
        return found.device == number and number not in self.media

    def needs_mounting(self, mount: AnyMount) -> bool:
        """Return whether a mount was deferred, or its medium has changed since the last attempt."""
        job = self.job_of(mount)
        if job.outcome == DEFERRED and self._find_other_remounts(mount) & {DONE, DAMAGED}:
            return True  # the root may be writable by now, but lacks these options
        if job.outcome in ("", RUNNING) or self.find_mounted(mount) is not None:
            return False
        if job.outcome in (DONE, DAMAGED):  # an operator has unmounted it
            media = self.media_of(mount).split()
            return bool(job.media and media) and job.media not in media
        return job.outcome == DEFERRED or job.media != self.media_of(mount)

    def next_check(self, mount: AnyMount) -> Command | None:
        """Return the first check that has to run before a late mount, if any."""
        return next((each for each in self.find_checks(mount) if self._is_due(each, mount)), None)

    def _is_due(self, check: Command, mount: AnyMount) -> bool:
        job = self.jobs[check_key(check)]
        devices = self.checked_devices(check)
        if job.outcome in ("", RUNNING) or not self.busy.isdisjoint(devices):
            return False
        if ALL_DEVICES in devices and mount.source not in check.text:
            return False  # it might write to any mounted device
        return job.outcome == DEFERRED or job.media != self.media_of_check(check)

    def describe(self, mount: AnyMount) -> DeviceStatus:
        """Return the state of a mount."""
        job = self.job_of(mount)
        found = self.find_mounted(mount)
        if self.is_removed(mount):
            return _absent(mount)
        if job.outcome == RUNNING:
            return self.mount_obstacle(mount) or DeviceStatus(PENDING, f"mounting {mount.source}")
        if found is None:
            failure = DeviceStatus(FAILED, self._explain(mount)) if job.outcome == FAILED else None
            return self.mount_obstacle(mount) or failure or DeviceStatus("missing", "not mounted")
        if job.outcome == DAMAGED:
            is_available = found.is_writable or is_read_only(mount)
            mode = "read-write" if found.is_writable else "read-only"
            detail = f"{mount.source} has uncorrected errors and is mounted {mode}"
            return DeviceStatus(DAMAGED, detail, is_available, found.device)
        return DeviceStatus("mounted", found.source, is_available=True, identity=found.device)

    def _explain(self, mount: AnyMount) -> str:
        """Return why a mount has failed, beginning with a failure to format its device."""
        keys = map(format_key, self.find_formats([self.device_of(mount)]))
        causes = [f"{x}: {self.jobs[x].detail}" for x in keys if self.jobs[x].outcome == FAILED]
        return "; ".join((*causes, self.job_of(mount).detail))


def _absent(mount: AnyMount) -> DeviceStatus:
    return DeviceStatus("missing", f"{mount.source} is not present")
