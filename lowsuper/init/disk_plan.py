"""Decides when a file system is mounted, and what its state is. Nothing here does any I/O.

The same rules apply during the boot and to disks that appear later.
"""

from __future__ import annotations

from lowsuper.core.spec.devices import PENDING, DeviceStatus
from lowsuper.core.spec.fsck import ROOT, has_disk, is_bind, is_read_only, is_remote
from lowsuper.core.spec.fstab import FstabMount
from lowsuper.init import check_plan
from lowsuper.init.disk_state import (
    ATTACHED,
    DAMAGED,
    DEFERRED,
    PROTECTED,
    RUNNING,
    JobState,
    format_key,
    is_tag,
    mount_key,
)
from lowsuper.init.mount_order import find_parents, list_layers, list_views
from lowsuper.init.steps import DONE, FAILED, RUN, is_standard_mount
lazy from lowsuper.core.spec.fsck import AnyMount
lazy from lowsuper.core.spec.values import Command
lazy from lowsuper.init.disk_state import DiskState
lazy from lowsuper.init.steps import MountedFileSystem

type Preparation = check_plan.Lookup | check_plan.ListedCheck | Command

_READ_ONLY_TYPES = ("cramfs", "erofs", "iso9660", "romfs", "squashfs", "udf")
_SCRATCH = ("/tmp", "/dev/shm")  # noqa: S108


def _asks_for_writes(mount: AnyMount) -> bool:
    """Return whether mount(8) or mount(2) is certain to attempt a writable mount."""
    if isinstance(mount, FstabMount) and mount.target == ROOT and "rw" not in mount.data.split(","):
        return False  # BusyBox's remount keeps the present mode
    return not is_read_only(mount)


def is_remount(state: DiskState, mount: AnyMount) -> bool:
    """Return whether a mount only changes the options of the root or a standard file system.

    Another instance would hide the files and mounts of the first.
    """
    found = state.mounted.get(mount.target)
    if mount.target == ROOT:
        return True
    if found is None or not is_standard_mount(found) or found.fstype != mount.fstype:
        return False
    # These are still empty, and a remount could not change their owner or mode.
    return found.target not in _SCRATCH or found.source == mount.source


def hides_records(state: DiskState, mount: AnyMount) -> bool:
    """Return whether a mount would cover /run, which holds the results of the checks."""
    found = state.mounted.get(mount.target)
    is_new = mount.fstype != "none" or mount.source.startswith("/")
    return found is not None and found.target == RUN and is_new and mount.fstype != found.fstype


def media_of(state: DiskState, mount: AnyMount) -> str:
    """Identify the medium or the network that a mount would use."""
    return state.network if is_remote(mount) else state.medium_of(state.disk_of(mount))


def list_missing_paths(state: DiskState) -> list[str]:
    """Return the configured paths in /dev that do not lead to a disk."""
    wanted = [each.source for each in state.mounts if each.target not in state.mounted]
    wanted += (each.device for each in state.formats)
    return [path for path in dict.fromkeys(wanted) if state.numbers.get(path) == ""]


def next_preparation(state: DiskState, mount: AnyMount) -> Preparation | None:
    """Return the lookup or check that can start now, and that has to run before a mount."""
    if _find_missing_parent(state, mount):
        return None
    if tags := _list_unknown_tags(state, mount):
        return check_plan.find_lookup(state, tags)
    disk = state.disk_of(mount)
    return check_plan.next_check(state, disk) if state.medium_of(disk) else None


def _list_unknown_tags(state: DiskState, mount: AnyMount) -> list[str]:
    """Return the labels and UUIDs without which a mount's disk or its checks are unknown."""
    disk = state.disk_of(mount)
    return list(filter(state.needs_lookup, (disk, *check_plan.list_aliases(state, disk))))


def find_obstacle(state: DiskState, mount: AnyMount) -> DeviceStatus | None:
    """Return why a file system cannot be mounted yet, or None."""
    disk = state.disk_of(mount)
    if disk and not is_tag(disk) and not state.medium_of(disk):
        return _absent(mount)
    if parent := _find_missing_parent(state, mount):
        return parent
    return _find_unready_disk(state, mount) if disk else None


def _find_unready_disk(state: DiskState, mount: AnyMount) -> DeviceStatus | None:
    """Return what has yet to happen to a mount's disk, or None."""
    disk = state.disk_of(mount)
    if obstacle := state.format_obstacle([disk]):
        return DeviceStatus(PENDING, obstacle)
    if tags := _list_unknown_tags(state, mount):
        return DeviceStatus(PENDING, f"looking for {tags[0]}")
    if not state.medium_of(disk):
        return _absent(mount)
    awaited = check_plan.find_awaited(state, disk)
    return DeviceStatus(PENDING, f"waiting for {awaited}") if awaited else None


def _find_missing_parent(state: DiskState, mount: AnyMount) -> DeviceStatus | None:
    """Return which other mount has to come first, or None."""
    remounts = _list_remounts_of_root(state, mount)
    if mount.target == ROOT and RUNNING in remounts:  # mount(8) can restore the earlier flags
        return DeviceStatus(PENDING, "remounting /")
    is_image = mount.source in state.images and not mount.source.startswith("/dev/")
    parents = find_parents(mount, state.mounts)
    if is_image and mount.target != ROOT and not parents and remounts & {RUNNING, DEFERRED}:
        return DeviceStatus(PENDING, "remounting /")  # the file is not writable yet
    for parent in parents:
        if _find_mounted(state, parent) is None and not is_remount(state, parent):
            is_pending = describe(state, parent).state == PENDING
            word = PENDING if is_pending else "missing"
            return DeviceStatus(word, f"{parent.target} is not mounted")
    return None


def _list_remounts_of_root(state: DiskState, mount: AnyMount) -> set[str]:
    """Return the outcomes of the other mounts of the root, which fstab and a key may both name."""
    roots = (each for each in state.mounts if each.target == ROOT)
    return {state.job_of(each).outcome for each in roots if mount_key(each) != mount_key(mount)}


def _find_mounted(state: DiskState, mount: AnyMount) -> MountedFileSystem | None:
    """Return the file system at a mount's target, unless the mount has yet to replace it."""
    found = state.mounted.get(mount.target)
    if found is not None and state.job_of(mount).outcome in (DEFERRED, FAILED):
        is_initial = not found.accepts_writes if mount.target == ROOT else is_standard_mount(found)
        return None if is_initial else found
    return found


def is_removed(state: DiskState, mount: AnyMount) -> bool:
    """Return whether a file system is still mounted although its medium is gone."""
    found = state.mounted.get(mount.target)
    job = state.job_of(mount)
    if found is None or mount.target == ROOT or job.outcome not in ATTACHED:
        return False
    number = job.media.partition("@")[0]
    # Btrfs and FUSE report an anonymous device, and Btrfs can survive the loss of a disk.
    return found.device == number and number not in state.media


def list_detached(state: DiskState, mount: AnyMount) -> list[str]:
    """Return the mount points to detach, in order, when a mount's medium is gone."""
    targets = [mount.target]
    for view in list_views(mount, state.mounts):
        found = state.mounted.get(view.target)
        if found and not is_standard_mount(found) and state.job_of(view).outcome in ATTACHED:
            targets.append(view.target)
    return targets[::-1]


def needs_mounting(state: DiskState, mount: AnyMount) -> bool:
    """Return whether a mount was deferred, or its medium has changed since the last attempt."""
    job = state.job_of(mount)
    is_deferred_root = job.outcome == DEFERRED and mount.target == ROOT
    if is_deferred_root and _list_remounts_of_root(state, mount).intersection(ATTACHED):
        return True  # the root may be writable by now, but lacks these options
    if job.outcome in ("", RUNNING) or _find_mounted(state, mount) is not None:
        return False
    if job.outcome == DEFERRED or state.needs_lookup(state.disk_of(mount)):
        return True
    media = media_of(state, mount)
    if job.outcome in ATTACHED:  # an operator has unmounted it
        is_device = has_disk(mount) and mount.source not in state.images
        return is_device and bool(job.media and media) and job.media not in media.split()
    return job.media != media


def judge(mount: AnyMount, fault: str, before: DiskState, after: DiskState) -> JobState:
    """Return the result of a mount that has reported success, according to the kernel."""
    found = after.mounted.get(mount.target)
    is_unchanged = found == before.mounted.get(mount.target) and not is_remount(before, mount)
    if found is None or (is_unchanged and has_disk(mount) and is_standard_mount(found)):
        return JobState(FAILED, f"mount has not mounted {mount.source}")  # as with nofail
    medium = after.medium_of(after.disk_of(mount))
    if fault:
        mode = "read-write" if found.accepts_writes else "read-only"
        return JobState(DAMAGED, f"{mount.source} {fault}; mounted {mode}", medium)
    should_write = medium and _asks_for_writes(mount) and found.fstype not in _READ_ONLY_TYPES
    if should_write and not found.accepts_writes:
        detail = f"{mount.source} is write-protected; replace it, or add the option ro"
        return JobState(PROTECTED, detail, medium)
    return JobState(DONE, "", medium)


def describe(state: DiskState, mount: AnyMount) -> DeviceStatus:
    """Return the state of a mount."""
    job = state.job_of(mount)
    found = _find_mounted(state, mount)
    if is_removed(state, mount):
        return _absent(mount)
    if job.outcome == RUNNING:
        return DeviceStatus(PENDING, f"mounting {mount.source}")
    if found is None:
        return _describe_unmounted(state, mount)
    if job.outcome == DAMAGED:
        is_available = found.accepts_writes or is_read_only(mount)
        mode = "read-write" if found.accepts_writes else "read-only"
        fault = check_plan.find_fault(state, state.disk_of(mount)) or check_plan.HAS_ERRORS
        detail = f"{mount.source} {fault} and is mounted {mode}"
        return DeviceStatus(DAMAGED, detail, is_available, found.device)
    if job.outcome == PROTECTED and not found.accepts_writes:
        return DeviceStatus(FAILED, job.detail)
    faults = _list_faults_of_sources(state, mount, found)
    sound = DeviceStatus("mounted", found.source, is_available=True)
    worst = min(faults, key=lambda each: each.is_available, default=sound)
    return worst.replace(identity=found.device)


def _list_faults_of_sources(
    state: DiskState, mount: AnyMount, found: MountedFileSystem
) -> list[DeviceStatus]:
    """Return the faulty states of the mounts whose files a bind mount or an overlay shows."""
    sources: list[AnyMount] = []
    if mount.fstype == "overlay":
        sources = list_layers(mount, state.mounts)
    elif is_bind(mount):
        # The device decides, because the path of the source may lead through a link.
        for each in state.mounts[: state.mounts.index(mount)]:
            other = state.mounted.get(each.target)
            if other is not None and other.device == found.device and not is_bind(each):
                sources.append(each)
        is_last_view = not sources and found.device in state.media
        if is_last_view and (fault := check_plan.find_fault(state, found.device)):
            return [DeviceStatus(DAMAGED, f"{found.source} {fault}", found.accepts_writes)]
    states = (describe(state, each) for each in sources)
    return [each for each in states if each.state in (DAMAGED, FAILED)]


def _describe_unmounted(state: DiskState, mount: AnyMount) -> DeviceStatus:
    job = state.job_of(mount)
    obstacle = find_obstacle(state, mount)
    # Nothing is about to happen to a mount that an operator has undone.
    if obstacle and (obstacle.state != PENDING or needs_mounting(state, mount)):
        return obstacle
    if job.outcome != FAILED:
        return DeviceStatus("missing", "not mounted")
    causes = []
    for action in state.find_formats([state.disk_of(mount)]):
        formatting = state.job(format_key(action))
        if formatting.outcome == FAILED:
            causes.append(f"{format_key(action)}: {formatting.detail}")
    return DeviceStatus(FAILED, "; ".join((*causes, job.detail)))


def _absent(mount: AnyMount) -> DeviceStatus:
    return DeviceStatus("missing", f"{mount.source} is not present")
