"""A snapshot of a machine's disks and of the jobs that concern them. Nothing here does any I/O.

A *disk* is MAJOR:MINOR of a block device. An image file, a missing device and a label that cannot
be looked up are known by their source instead. A *medium* identifies what is in a disk now, and a
job's result counts only for the medium that it saw. `init.disks` takes the snapshot, and
`init.check_plan` and `init.disk_plan` decide from it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from lowsuper.core.base.record import Record
from lowsuper.core.spec.fsck import ROOT, TAGS, has_disk, is_bind
from lowsuper.init.steps import DONE, FAILED, is_standard_mount
lazy from lowsuper.core.spec.fsck import AnyMount
lazy from lowsuper.core.spec.fstab import FstabMount
lazy from lowsuper.core.spec.machine import FormatDisk
lazy from lowsuper.core.spec.values import Command
lazy from lowsuper.init.steps import MountedFileSystem

# Outcomes of a job, in addition to DONE and FAILED.
DEFERRED = "deferred"
RUNNING = "running"
DAMAGED = "damaged"
NEEDS_REBOOT = "reboot"
SKIPPED = "skipped"  # a check or a lookup is impossible on this system
PROTECTED = "protected"  # a mount that should be writable has come out read-only

ATTACHED = (DONE, DAMAGED, PROTECTED)
"""The outcomes of a job that has mounted its file system."""


class JobState(Record):
    """The state of the latest attempt to check, mount or configure a device."""

    outcome: str = ""  # empty if the step is not part of this boot
    detail: str = ""  # for messages; while RUNNING, the pid and start time
    media: str = ""  # identifies the hardware; the step is repeated only if this changes


def format_key(action: FormatDisk) -> str:
    """Return the job key of an mkfs key."""
    return f"mkfs {action.device}"


def check_key(command: Command) -> str:
    """Return the job key of an fsck key."""
    return f"fsck {command.text}"


def disk_key(disk: str) -> str:
    """Return the key of a disk's own record: the check that fstab asks for, or a known fault."""
    return f"disk {disk}"


def lookup_key(tag: str) -> str:
    """Return the key of the job that finds a label or UUID. Its detail is the device's path."""
    return f"findfs {tag}"


def mount_key(mount: AnyMount) -> str:
    """Return the job key of a mount."""
    return f"mount {mount.source} {mount.target}"


def is_tag(name: str) -> bool:
    """Return whether a name is a label or UUID."""
    return name.startswith(TAGS)


class DiskState(Record):
    """The configured checks and mounts, and what the kernel and the jobs say about them."""

    mounts: tuple[AnyMount, ...]
    jobs: Mapping[str, JobState]
    mounted: Mapping[str, MountedFileSystem]  # what is visible at the root and at each target
    numbers: Mapping[str, str]  # MAJOR:MINOR by path; "" if missing; no entry if not a device
    media: Mapping[str, str]  # see `linux.devices.list_media`
    checks: tuple[Command, ...] = ()
    named: Mapping[str, list[str]] = {}  # by `check_key`; see `core.spec.fsck.list_named`
    listed: tuple[FstabMount, ...] = ()  # the entries of fstab with a nonzero sixth field
    protects: bool = True  # a disk that has not passed its check is mounted read-only
    busy: frozenset[str] = frozenset()  # the mounted devices, except for a read-only root
    images: Mapping[str, str] = {}  # the medium of each source that is not a block device
    network: str = ""  # changes with the network, while a share is not mounted
    reserved: frozenset[str] = frozenset()  # configured paths that refer to the boot record
    formats: tuple[FormatDisk, ...] = ()
    wholes: Mapping[str, str] = {}  # the device that holds each partition

    def job(self, key: str) -> JobState:
        """Return the state of a job."""
        return self.jobs.get(key, JobState())

    def job_of(self, mount: AnyMount) -> JobState:
        """Return the state of a mount's job."""
        return self.job(mount_key(mount))

    @property
    def all_media(self) -> str:
        """A text that changes whenever any medium comes or goes."""
        return " ".join(self.media.values())

    @property
    def root_disk(self) -> str:
        """The disk of the root, or ROOT if it has no block device."""
        # Btrfs without an initramfs reveals no device at all.
        configured = (self.numbers.get(x.source, "") for x in self.mounts if x.target == ROOT)
        return self._device_at(ROOT) or next(filter(None, configured), ROOT)

    def _device_at(self, target: str) -> str:
        """Return the block device that is mounted at a target, or ""."""
        found = self.mounted.get(target)
        if found is None:
            return ""
        if found.device in self.media:
            return found.device  # the source may be a placeholder such as /dev/root
        return self.numbers.get(found.source, "")  # Btrfs reports an anonymous device

    def resolve(self, source: str) -> str:
        """Return the disk that a source leads to."""
        if source == ROOT:
            return self.root_disk
        if not is_tag(source):
            return self.numbers.get(source) or source
        for mount in self.mounts:
            if mount.source == source and (device := self._device_at(mount.target)):
                return device
        return self.numbers.get(self.path_of(source)) or source

    def path_of(self, source: str) -> str:
        """Return the path of the device that has a label or UUID, or else the source itself."""
        job = self.job(lookup_key(source))
        is_current = job.outcome == DONE and job.media in self.media.values()
        return job.detail if is_current else source

    def disk_of(self, mount: AnyMount) -> str:
        """Return the disk of a mount, or "" if it has none."""
        if mount.target == ROOT:
            return "" if self.root_disk == ROOT else self.root_disk
        if has_disk(mount):
            return self.resolve(mount.source)
        return "" if is_bind(mount) else self._device_at(mount.target)  # a remount

    def medium_of(self, disk: str) -> str:
        """Identify what is in a disk, or return "" if it is missing."""
        if is_tag(disk):  # without findfs(8), it may be any
            return self.all_media if self.job(lookup_key(disk)).outcome == SKIPPED else ""
        return self.media.get(disk) or self.images.get(disk, "")

    def is_in_use(self, disk: str) -> bool:
        """Return whether a disk is mounted, so that a check could corrupt it."""
        if disk in self.busy:
            return True
        found = [self.mounted.get(each.target) for each in self.mounts if each.source == disk]
        return any(each is not None and not is_standard_mount(each) for each in found)

    def needs_lookup(self, source: str) -> bool:
        """Return whether a label or UUID has yet to be sought among the present media."""
        if not is_tag(source) or self.resolve(source) != source:
            return False
        job = self.job(lookup_key(source))
        is_fruitless = job.outcome == FAILED and job.media == self.all_media
        return job.outcome != SKIPPED and not is_fruitless

    def media_of_format(self, action: FormatDisk) -> str:
        """Identify the medium that an mkfs key would examine, or return "" if there is none."""
        return self.media.get(self.numbers.get(action.device, ""), "")

    def is_format_due(self, action: FormatDisk) -> bool:
        """Return whether the device of an mkfs key has appeared since the last attempt."""
        job = self.job(format_key(action))
        media = self.media_of_format(action)
        return job.outcome not in ("", RUNNING) and media not in ("", job.media)

    def find_formats(self, disks: Collection[str]) -> list[FormatDisk]:
        """Return the mkfs keys that may affect some disks. No disks, or a label, mean any."""
        if not disks or any(map(is_tag, disks)):
            return list(self.formats)
        wanted = {*disks, *map(self.wholes.get, disks)} - {"", None}
        return [each for each in self.formats if self.numbers.get(each.device) in wanted]

    def format_obstacle(self, disks: Collection[str]) -> str:
        """Return which mkfs key the checks and mounts of some disks must wait for, or ""."""
        for each in self.find_formats(disks):
            if self.job(format_key(each)).outcome == RUNNING or self.is_format_due(each):
                return f"waiting for {format_key(each)}"
        return ""
