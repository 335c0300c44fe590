"""Creates, checks, mounts and detaches the file systems of [machine]; see `init.disk_state`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from errno import EINVAL, ENOENT
from stat import S_ISBLK
from zlib import crc32

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.spec.devices import is_within
from lowsuper.core.spec.fsck import ROOT, has_disk, is_remote, list_named, map_names
from lowsuper.core.spec.fstab import FSTAB, parse_entries
from lowsuper.core.spec.hook import Mount, Unmount
from lowsuper.core.spec.machine import LEASE_SCRIPT
from lowsuper.hooks.file_actions import MNT_DETACH, perform_action
from lowsuper.init import check_plan, disk_plan, fsck, jobs, mount_points
from lowsuper.init.disk_state import (
    ATTACHED,
    DAMAGED,
    DEFERRED,
    PROTECTED,
    RUNNING,
    DiskState,
    JobState,
    check_key,
    disk_key,
    format_key,
    is_tag,
    lookup_key,
    mount_key,
)
from lowsuper.init.mount_order import find_parents, is_underlay, list_visible
from lowsuper.init.steps import DONE, FAILED, READ_ONLY, REMOUNT, list_directories, list_mounts
from lowsuper.linux import devices, proc
from lowsuper.linux.files import suppress_errno
lazy from lowsuper.core.spec.fsck import AnyMount
lazy from lowsuper.core.spec.fstab import FstabEntry
lazy from lowsuper.core.spec.machine import FormatDisk, MachineSpec
lazy from lowsuper.core.spec.values import Command
lazy from lowsuper.init import mkfs
lazy from lowsuper.init.steps import MountedFileSystem


def read_fstab(machine: MachineSpec) -> tuple[FstabEntry, ...]:
    """Return the entries of /etc/fstab, if the machine mounts them or a check may name one."""
    if not machine.fstab and not machine.fsck:
        return ()
    try:
        return parse_entries(proc.read_optional(FSTAB))
    except OSError as error:  # the system must still boot
        jobs.report(f"cannot read {FSTAB}: {error.strerror}")
        return ()


class DiskManager:
    """Starts the jobs for a machine's file systems. All state is in the job files."""

    def __init__(self, machine: MachineSpec, fstab: tuple[FstabEntry, ...]) -> None:
        self._machine = machine
        self.mounts = list_mounts(machine, fstab)
        self._listed = tuple(each.mount for each in fstab if machine.fstab and each.wants_check)
        names = map_names((*self.mounts, *(each.mount for each in fstab)))
        self._named = {check_key(each): list_named(each, names) for each in machine.fsck}
        sources = [each.source for each in (*self.mounts, *self._listed) if has_disk(each)]
        sources += (each.device for each in machine.mkfs)
        for named in self._named.values():
            sources += named
        self._sources = [each for each in dict.fromkeys(sources) if each != ROOT]

    def resolve_paths(self) -> dict[str, str]:
        """Return where the configured directories and mount points lead."""
        directories = [each.path for each in self._machine.directories]
        return mount_points.resolve_all((*directories, *(each.target for each in self.mounts)))

    def list_leases(self) -> list[str]:
        """Return the files that appear once DHCP has set the addresses and the name servers."""
        return [f"{LEASE_SCRIPT}.{each.link.name}" for each in self._machine.links if each.dhcp]

    def read_state(self) -> DiskState:
        """Take a snapshot. Jobs are read first, so that a finished job's mount is included."""
        formats = self._machine.mkfs
        lookups = [lookup_key(each) for each in self._sources if is_tag(each)]
        keys = (*map(format_key, formats), *self._named, *lookups, *map(mount_key, self.mounts))
        states = {key: jobs.read(key) for key in keys}
        entries = list(proc.mounts())
        table = list(map(mount_points.describe_mount, entries))
        mounted = self._find_mounted(entries)

        paths = [each for each in self._sources if not is_tag(each)]
        paths += (states[key].detail for key in lookups if states[key].outcome == DONE)
        numbers, images = _resolve_sources(paths, table)
        numbers = _read_mounted_sources(table) | numbers
        media, reserved = _discard_unusable(numbers)

        is_offline = any(is_remote(x) and x.target not in mounted for x in self.mounts)
        state = DiskState(
            mounts=self.mounts,
            jobs=states,
            mounted=mounted,
            numbers=numbers,
            media=media,
            checks=self._machine.fsck,
            named=self._named,
            listed=self._listed,
            protects=self._machine.on_fsck_error == "read-only",
            busy=_list_busy(table, numbers),
            images=images,
            network=self._identify_network() if is_offline else "",
            reserved=reserved,
            formats=formats,
            wholes={x: devices.find_disk(x) for x in media} if formats or self._named else {},
        )
        disks = {state.root_disk, *map(state.resolve, self._sources)}
        return state.replace(jobs=states | {key: jobs.read(key) for key in map(disk_key, disks)})

    def _find_mounted(self, entries: list[proc.MountInfo]) -> dict[str, MountedFileSystem]:
        """Return the visible mount at the root and at each configured target that has one."""
        every = {each.mount_point: each for each in entries}
        visible = {each.mount_point: each for each in list_visible(entries)}  # the last is on top
        underlays = {each.target for each in self.mounts if is_underlay(each, self.mounts)}
        mounted = {}
        for target in (ROOT, *(each.target for each in self.mounts)):
            path = devices.resolve_mount_point(target, visible)
            if found := (every if target in underlays else visible).get(path):
                mounted[target] = mount_points.describe_mount(found)
        return mounted

    def _identify_network(self) -> str:
        leases = filter(os.path.exists, self.list_leases())
        text = " ".join((devices.describe_network(), *leases))
        return f"network-{crc32(os.fsencode(text)):08x}"

    def start_format(self, action: FormatDisk, state: DiskState) -> None:
        """Start formatting a device if it is blank, or record that it has yet to appear."""
        key = format_key(action)
        if state.numbers.get(action.device) == "":
            jobs.write(key, JobState(DEFERRED, f"{action.device} is not present"))
        else:
            jobs.start(key, lambda: mkfs.format_if_blank(action), state.media_of_format(action))

    def start_check(self, check: Command, state: DiskState) -> None:
        """Start an fsck key, or record that it has to wait."""
        if state.job(check_key(check)).outcome == RUNNING:  # an earlier master has started it
            return
        if obstacle := check_plan.check_obstacle(state, check):
            jobs.write(check_key(check), JobState(DEFERRED, obstacle))
            return
        for later in check_plan.list_outdated(state, check):
            jobs.write(check_key(later), JobState(DEFERRED))
        media = check_plan.media_of_check(state, check)
        jobs.start(check_key(check), lambda: self._check(check, state), media)

    def _check(self, check: Command, state: DiskState) -> JobState:
        result = fsck.run(check_plan.list_arguments(state, check))
        if result.outcome != DONE:
            return result
        return result.replace(media=check_plan.media_of_pass(state, self.read_state(), check))

    def start_step(self, step: disk_plan.Preparation, state: DiskState) -> str:
        """Start a lookup or a check, and return the key of its job."""
        if isinstance(step, check_plan.Lookup):
            key = lookup_key(step.tag)
            jobs.start(key, lambda: fsck.look_up(step.tag, state), state.all_media)
        elif isinstance(step, check_plan.ListedCheck):
            key = disk_key(step.disk)
            jobs.start(key, lambda: fsck.run_listed(step, state), state.medium_of(step.disk))
        else:
            key = check_key(step)
            self.start_check(step, state)
        return key

    def forget_fault(self, mount: AnyMount) -> None:
        """Let fstab's check of an unused disk run again, since it may have been repaired."""
        state = self.read_state()
        disk = state.disk_of(mount)
        is_idle = not state.is_in_use(disk) and state.job(disk_key(disk)).outcome != RUNNING
        if is_idle and check_plan.find_listed_check(state, disk):
            jobs.write(disk_key(disk), JobState())

    def start_mount(self, mount: AnyMount, state: DiskState) -> None:
        """Start mounting a file system, or record that it has to wait."""
        if obstacle := disk_plan.find_obstacle(state, mount):
            jobs.write(mount_key(mount), JobState(DEFERRED, obstacle.detail))
            return
        is_virtual = isinstance(mount, Mount) and mount.fstype == "tmpfs"
        run = jobs.perform if is_virtual and not find_parents(mount, self.mounts) else jobs.start
        run(mount_key(mount), lambda: self._mount(mount, state), disk_plan.media_of(state, mount))

    def advance(self) -> DiskState:
        """Start the jobs for disks that came or went, and return the resulting state."""
        state = self.read_state()
        for action in filter(state.is_format_due, state.formats):
            self.start_format(action, state)
            state = self.read_state()
        while self._advance_checks(state) or any(self._advance(x, state) for x in self.mounts):
            state = self.read_state()
        return state

    def _advance_checks(self, state: DiskState) -> bool:
        """Take the next step for an fsck key that was put off; return whether there was one."""
        for check in state.checks:
            if state.job(check_key(check)).outcome != DEFERRED:
                continue
            if lookup := check_plan.next_lookup(state, check):
                self.start_step(lookup, state)
                return True
            if check_plan.is_due(state, check) and not check_plan.check_obstacle(state, check):
                self.start_check(check, state)
                return True
        return False

    def _advance(self, mount: AnyMount, state: DiskState) -> bool:
        """Take the next step for one mount; return whether there was one."""
        job = state.job_of(mount)
        if disk_plan.is_removed(state, mount):
            self._start_detach(mount, state)
        elif job.outcome in (DAMAGED, PROTECTED) and mount.target not in state.mounted:
            jobs.write(mount_key(mount), JobState(DONE, "", job.media))  # unmounted for repair
        elif not disk_plan.needs_mounting(state, mount):
            return False
        elif (step := disk_plan.next_preparation(state, mount)) is not None:
            self.start_step(step, state)
        elif disk_plan.find_obstacle(state, mount) is None:
            for child in self.mounts:
                is_attached = state.job_of(child).outcome in ATTACHED
                if is_attached and mount in find_parents(child, self.mounts):
                    jobs.write(mount_key(child), JobState(DEFERRED))
            self.start_mount(mount, state)
        else:
            return False
        return True

    def _start_detach(self, mount: AnyMount, state: DiskState) -> None:
        """Detach a removed disk, and forget its results, as an old kernel may reuse its medium."""
        medium = state.job_of(mount).media
        for key in state.named:
            if state.job(key).media == medium:
                jobs.write(key, JobState(DEFERRED))
        for key in map(lookup_key, filter(is_tag, self._sources)):
            if state.job(key).media == medium:
                jobs.write(key, JobState())
        jobs.write(disk_key(state.mounted[mount.target].device), JobState())
        jobs.start(mount_key(mount), lambda: _detach(disk_plan.list_detached(state, mount)))

    def _mount(self, mount: AnyMount, state: DiskState) -> JobState:
        """Mount a file system; make it read-only unless its disk has passed its checks."""
        if disk_plan.hides_records(state, mount):
            raise LowsuperError("/run is in use and cannot be replaced; remove this mount")
        disk = state.disk_of(mount)
        fault = check_plan.find_fault(state, disk) if disk else ""
        if fault:  # the fallback configuration may mount this disk too, without its checks
            outcome = DAMAGED if fault == check_plan.HAS_ERRORS else FAILED
            jobs.write(disk_key(disk), JobState(outcome, fault, state.medium_of(disk)))
        read_only = bool(fault) and state.protects
        mount_points.create(mount.target)

        def attach() -> JobState:
            result = _attach(mount, state, read_only=read_only)
            if result.outcome != DONE:
                return result
            return disk_plan.judge(mount, fault, state, self.read_state())

        result = mount_points.mount_over(mount.target, attach)
        if result.outcome in ATTACHED:
            self._create_directories(mount)
        return result

    def _create_directories(self, mount: AnyMount) -> None:
        """Create the configured directories of a file system, which stays usable without them."""
        real_paths = self.resolve_paths()
        for each in list_directories(self._machine, self.mounts, mount.target, real_paths):
            try:
                perform_action(each)
            except (LowsuperError, OSError) as error:
                jobs.report(f"directory {each.path}: {error}")


def _resolve_sources(
    paths: Iterable[str], table: Sequence[MountedFileSystem]
) -> tuple[dict[str, str], dict[str, str]]:
    """Return `numbers` and `images` of a `DiskState`, without reading any disk but the root."""
    by_target = {each.target: each for each in table}
    numbers = {}
    images = {}
    for path in paths:
        real = devices.resolve_mount_point(path, by_target)
        if real.startswith("/dev/") and not _is_other_file(real):
            numbers[path] = devices.device_number(real)
            continue
        # A file is another one, or becomes writable, when the file system that holds it does.
        target = max((each for each in by_target if is_within(real, each)), key=len, default="")
        holder = by_target.get(target)
        images[path] = f"file-on-{holder.device}-{holder.accepts_writes}" if holder else "file"
    return numbers, images


def _is_other_file(path: str) -> bool:
    """Return whether a path exists and is no block device.

    One call decides both, because the kernel can create or remove a device node at any moment.
    """
    try:
        return not S_ISBLK(os.stat(path).st_mode)
    except OSError:
        return False


def _read_mounted_sources(table: Sequence[MountedFileSystem]) -> dict[str, str]:
    paths = {each.source for each in table if each.source.startswith("/dev/")}
    return {path: number for path in paths if (number := devices.device_number(path))}


def _discard_unusable(numbers: dict[str, str]) -> tuple[dict[str, str], frozenset[str]]:
    """Blank the unusable devices in `numbers`; return the media and the boot record's paths."""
    media = devices.list_media()
    if media is None:  # without sysfs, assume that every device has a medium
        media = {number: number for number in numbers.values() if number}

    # If a data disk is missing, the kernel gives its name to the next disk.
    record = devices.device_number(devices.boot_record_path())
    reserved = frozenset(path for path in numbers if record and numbers[path] == record)
    media.pop(record, None)
    for path, number in numbers.items():
        if number not in media:
            numbers[path] = ""  # an empty drive and the boot record count as missing
    return media, reserved


def _list_busy(table: Sequence[MountedFileSystem], numbers: dict[str, str]) -> frozenset[str]:
    """Return the mounted devices. A read-only root is safe to check, wherever else it shows."""
    roots = {each.device for each in table if each.target == ROOT}
    busy: set[str] = set()
    for each in table:
        if each.is_writable or each.device not in roots:
            busy.update((each.device, numbers.get(each.source, "")))
    return frozenset(busy - {""})


def _attach(mount: AnyMount, state: DiskState, *, read_only: bool) -> JobState:
    is_remount = disk_plan.is_remount(state, mount)
    if isinstance(mount, Mount):
        flags = mount.flags
        if read_only:
            flags |= READ_ONLY
        if is_remount:
            flags |= REMOUNT
        perform_action(mount.replace(flags=flags))
        return JobState(DONE)
    options = f"{mount.data},ro" if read_only else mount.data
    if not is_remount:
        source = state.path_of(mount.source)  # another disk may have the same label
        return jobs.run_command(("mount", "-t", mount.fstype, "-o", options, source, mount.target))
    if options == "defaults" and mount.target != ROOT:
        return JobState(DONE)
    found = state.mounted.get(mount.target, mount)  # BusyBox would not follow a link like /var/run
    return jobs.run_command(("mount", "-o", f"remount,{options}", found.target))


def _detach(targets: Iterable[str]) -> JobState:
    for target in targets:
        with suppress_errno(EINVAL, ENOENT):  # it was detached along with its parent
            perform_action(Unmount(target, MNT_DETACH))
    return JobState(DEFERRED)
