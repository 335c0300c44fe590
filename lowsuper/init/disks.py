"""Creates, checks, mounts and detaches the file systems of [machine]; see `init.disk_plan`."""

from __future__ import annotations

import os
from errno import EINVAL, ENOENT

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.report.messages import format_status
from lowsuper.core.spec.fstab import FSTAB, FstabMount, parse_fstab
from lowsuper.core.spec.hook import Mount, Unmount
from lowsuper.hooks.file_actions import MNT_DETACH, perform_action
from lowsuper.init import jobs, mkfs, mount_points
from lowsuper.init.disk_plan import (
    ALL_DEVICES,
    DAMAGED,
    DEFERRED,
    NEEDS_REBOOT,
    DiskState,
    JobState,
    check_key,
    format_key,
    is_read_only,
    is_tagged,
    mount_key,
)
from lowsuper.init.steps import (
    DONE,
    FAILED,
    READ_ONLY,
    REMOUNT,
    list_devices,
    list_directories,
)
from lowsuper.linux import devices, native, proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.machine import FormatDisk, MachineSpec
    from lowsuper.core.spec.values import Command
    from lowsuper.init.disk_plan import AnyMount
    from lowsuper.init.steps import MountedFileSystem

SHELL_ERRORS = (126, 127)  # the shell could not execute the program

# Bits of the exit status of fsck(8).
FSCK_CORRECTED = 1
FSCK_REBOOT = 2
FSCK_UNCORRECTED = 4


def read_fstab(machine: MachineSpec) -> tuple[FstabMount, ...]:
    """Return the entries of /etc/fstab, if the machine uses that file."""
    return parse_fstab(proc.read_file(FSTAB)) if machine.fstab and os.path.exists(FSTAB) else ()


class DiskManager:
    """Starts the jobs for a machine's file systems. All state is in the job files."""

    def __init__(self, machine: MachineSpec, fstab: tuple[FstabMount, ...]) -> None:
        self._machine = machine
        self.mounts: tuple[AnyMount, ...] = (*fstab, *machine.mounts)

    def read_state(self) -> DiskState:
        """Take a snapshot. Jobs are read first, so that a finished job's mount is included."""
        formats = self._machine.mkfs
        checks = self._machine.fsck
        keys = (*map(format_key, formats), *map(check_key, checks), *map(mount_key, self.mounts))
        states = {key: jobs.read(key) for key in keys}
        table = list(map(mount_points.describe_mount, proc.mounts()))
        mounted = self._find_mounted(table)
        numbers = self._read_device_numbers()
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

        busy = {each.device for each in table}
        busy.update(numbers.get(each.source, "") for each in table)
        disks = {}
        if formats:
            disks = {number: devices.find_disk(number) for number in media}
        return DiskState(
            checks=checks,
            mounts=self.mounts,
            jobs=states,
            mounted=mounted,
            numbers=numbers,
            media=media,
            busy=frozenset(busy),
            reserved=reserved,
            formats=formats,
            disks=disks,
        )

    def _find_mounted(self, table: list[MountedFileSystem]) -> dict[str, MountedFileSystem]:
        """Return the top mount at the root and at each configured target that has one."""
        by_path = {each.target: each for each in table}  # a later mount hides an earlier one
        mounted = {}
        for target in ("/", *(each.target for each in self.mounts)):
            path = devices.resolve_mount_point(target, by_path)
            if path in by_path:
                mounted[target] = by_path[path]
        return mounted

    def _read_device_numbers(self) -> dict[str, str]:
        """Return MAJOR:MINOR of each configured path in /dev, or "" if the path is missing.

        A path that exists but is not a block device gets no entry.
        """
        numbers = {}
        for path in (*list_devices(self._machine), *(each.source for each in self.mounts)):
            if not path.startswith("/dev/"):
                continue
            number = devices.device_number(path)
            if number or not os.path.exists(path):
                numbers[path] = number
        return numbers

    def start_format(self, action: FormatDisk, state: DiskState) -> None:
        """Start formatting a device if it is blank, or record that it has yet to appear."""
        key = format_key(action)
        if state.numbers.get(action.device) == "":
            jobs.write(key, JobState(DEFERRED, f"{action.device} is not present"))
        else:
            jobs.start(key, lambda: mkfs.format_if_blank(action), state.media_of_format(action))

    def start_check(self, check: Command, state: DiskState) -> None:
        """Start an fsck command, or record that it has to wait."""
        if obstacle := state.check_obstacle(check):
            jobs.write(check_key(check), JobState(DEFERRED, obstacle))
        else:
            jobs.start(check_key(check), lambda: _check(check), state.media_of_check(check))

    def start_mount(self, mount: AnyMount, state: DiskState) -> None:
        """Start mounting a file system, or record that it has to wait."""
        if obstacle := state.mount_obstacle(mount):
            jobs.write(mount_key(mount), JobState(DEFERRED, obstacle.detail))
            return
        is_virtual = isinstance(mount, Mount) and mount.fstype == "tmpfs"
        run = jobs.perform if is_virtual and not state.find_parents(mount) else jobs.start
        run(mount_key(mount), lambda: self._mount(mount, state), state.media_of(mount))

    def advance(self) -> DiskState:
        """Start the jobs for disks that came or went, and return the resulting state."""
        state = self.read_state()
        for action in filter(state.is_format_due, state.formats):
            self.start_format(action, state)
            state = self.read_state()
        while any(self._advance_mount(each, state) for each in self.mounts):
            state = self.read_state()
        return state

    def _advance_mount(self, mount: AnyMount, state: DiskState) -> bool:
        """Take the next step for one mount; return whether there was one."""
        job = state.job_of(mount)
        if state.is_removed(mount):
            self._start_detach(mount, state)
        elif job.outcome == DAMAGED and mount.target not in state.mounted:
            jobs.write(mount_key(mount), JobState(DONE, "", job.media))  # unmounted for repair
        elif not state.needs_mounting(mount):
            return False
        elif (due := state.next_check(mount)) is not None:
            if state.check_obstacle(due):
                return False
            self.start_check(due, state)
        elif state.mount_obstacle(mount) is None:
            for child in self.mounts:
                if mount in state.find_parents(child) and state.job_of(child).outcome == DONE:
                    jobs.write(mount_key(child), JobState(DEFERRED))
            self.start_mount(mount, state)
        else:
            return False
        return True

    def _start_detach(self, mount: AnyMount, state: DiskState) -> None:
        """Detach a removed disk, and arrange for its steps to be repeated when it returns."""
        for check in state.checks:
            if state.job_of(mount).media in state.jobs[check_key(check)].media.split():
                jobs.write(check_key(check), JobState(DEFERRED))
        jobs.start(mount_key(mount), lambda: _detach(mount.target))

    def _mount(self, mount: AnyMount, state: DiskState) -> JobState:
        """Mount a file system; make it read-only if it has uncorrected errors."""
        damaged = state.find_damaged(mount)
        device = state.device_of(mount)
        if damaged and not device and is_tagged(mount):
            device = _find_tagged(mount.source) or min(damaged)  # if in doubt, assume the worst
        is_damaged = bool(device and damaged & {device, ALL_DEVICES})
        protects = is_damaged and self._machine.on_fsck_error == "read-only"
        mount_points.create(mount.target)
        result = mount_points.mount_over(mount.target, lambda: _attach(mount, read_only=protects))
        if result.outcome != DONE:
            return result
        after = self.read_state()
        if is_tagged(mount) and mount.target not in after.mounted:  # hidden by the nofail option
            return JobState(FAILED, f"{mount.source} is not present")
        self._create_directories(mount)
        media = after.media.get(after.device_of(mount), "")
        if not is_damaged:
            return JobState(DONE, "", media)
        mode = "read-only" if protects or is_read_only(mount) else "read-write"
        return JobState(DAMAGED, f"{mount.source} has uncorrected errors; mounted {mode}", media)

    def _create_directories(self, mount: AnyMount) -> None:
        """Create the configured directories of a file system, which stays usable without them."""
        for each in list_directories(self._machine, self.mounts, mount.target):
            try:
                perform_action(each)
            except (LowsuperError, OSError) as error:
                jobs.report(f"directory {each.path}: {error}")


def _check(command: Command) -> JobState:
    status = jobs.execute(command.argv)
    code = os.waitstatus_to_exitcode(status)
    if code >= 0 and not code & ~(FSCK_CORRECTED | FSCK_REBOOT):
        if code & FSCK_REBOOT:
            return JobState(NEEDS_REBOOT, "fsck repaired a mounted file system")
        return JobState(DONE, "errors were corrected" if code else "")
    is_damaged = code > 0 and code & FSCK_UNCORRECTED and code not in SHELL_ERRORS
    return JobState(DAMAGED if is_damaged else FAILED, format_status(status))


def _attach(mount: AnyMount, *, read_only: bool) -> JobState:
    is_root = mount.target == "/"
    if isinstance(mount, Mount):
        flags = mount.flags
        if read_only:
            flags |= READ_ONLY
        if is_root:
            flags |= REMOUNT
        perform_action(mount.replace(flags=flags))
        return JobState(DONE)
    options = f"{mount.data},ro" if read_only else mount.data
    if is_root:
        return jobs.run_command(("mount", "-o", f"remount,{options}", "/"))
    argv = ("mount", "-t", mount.fstype, "-o", options, mount.source, mount.target)
    return jobs.run_command(argv)


def _detach(target: str) -> JobState:
    try:
        perform_action(Unmount(target, MNT_DETACH))
    except OSError as error:
        if error.errno not in (EINVAL, ENOENT):  # it was detached along with its parent
            raise
    return JobState(DEFERRED)


def _find_tagged(tag: str) -> str:
    """Return MAJOR:MINOR of the device with a label or UUID, or "" if findfs(8) fails."""
    with open(native.memfd_create("findfs"), "rb") as output:
        try:
            jobs.execute(("findfs", tag), output.fileno())
        except OSError:
            return ""
        output.seek(0)
        return devices.device_number(os.fsdecode(output.read()).strip())
