"""Finds and checks disks. This code runs in a job; see `init.jobs`."""

from __future__ import annotations

import os
from collections.abc import Sequence

from lowsuper.core.report.messages import format_status
from lowsuper.init import jobs
from lowsuper.init.disk_state import DAMAGED, NEEDS_REBOOT, SKIPPED, JobState, is_tag
from lowsuper.init.steps import DONE, FAILED
from lowsuper.linux import devices
from lowsuper.linux.paths.safepath import canonical_path
lazy from lowsuper.init.check_plan import ListedCheck
lazy from lowsuper.init.disk_state import DiskState

SHELL_ERRORS = (126, 127)  # the shell could not execute the program

# Bits of the exit status of fsck(8).
CORRECTED = 1
REBOOT = 2
UNCORRECTED = 4

_REPAIRED = JobState(DONE, "errors were corrected")


def look_up(tag: str, state: DiskState) -> JobState:
    """Find the device that has a label or UUID."""
    if not jobs.find_program("findfs"):
        return JobState(SKIPPED)
    status, path = jobs.read_output(("findfs", tag))
    if os.waitstatus_to_exitcode(status) in SHELL_ERRORS:
        return JobState(SKIPPED)
    if status and tag.startswith("PART") and _is_applet("findfs"):
        return JobState(SKIPPED)  # it reads no partition table, whereas mount(8) may
    medium = state.media.get(devices.device_number(path))
    return JobState(DONE, path, medium) if medium else JobState(FAILED, f"{tag} is not present")


def _is_applet(name: str) -> bool:
    """Return whether a program is a link to BusyBox."""
    path = jobs.find_program(name)
    return bool(path) and os.path.basename(canonical_path(path)).startswith("busybox")


def run(argv: Sequence[str]) -> JobState:
    """Run a check, and interpret its exit status as fsck(8) defines it.

    Some checkers, such as fsck.fat(8), also exit with 1 when they give up. A repair therefore
    counts only if a second run finds nothing.
    """
    result = _run_once(argv)
    if result != _REPAIRED:
        return result
    jobs.report(f"{argv[0]} has found errors; checking again")
    result = _run_once(argv)
    if result == _REPAIRED:
        return JobState(DAMAGED, "a second check has found errors too")
    return _REPAIRED if result.outcome == DONE else result


def _run_once(argv: Sequence[str]) -> JobState:
    status = jobs.execute(argv)
    code = os.waitstatus_to_exitcode(status)
    if code >= 0 and not code & ~(CORRECTED | REBOOT):
        if code & REBOOT:
            return JobState(NEEDS_REBOOT, "fsck repaired a mounted file system")
        return _REPAIRED if code else JobState(DONE)
    is_damaged = code > 0 and code & UNCORRECTED and code not in SHELL_ERRORS
    return JobState(DAMAGED if is_damaged else FAILED, format_status(status))


def run_listed(check: ListedCheck, state: DiskState) -> JobState:
    """Run the check that fstab asks for, or report why that is impossible."""
    path = state.path_of(check.entry.source)
    if check.disk in state.media and devices.device_number(path) != check.disk:
        path = devices.find_node(check.disk)  # the root, whatever fstab calls it
    if state.is_in_use(check.disk):
        return _skip(path, "it is already mounted")
    if check.disk in state.media and devices.is_write_protected(check.disk):
        return _skip(path, "it is write-protected")
    fstype = _find_type(check, path, state)
    if obstacle := _find_obstacle(path, fstype):
        return _skip(path, obstacle)
    if not jobs.find_program("fsck"):
        return run((f"fsck.{fstype}", "-p", path))
    return run(("fsck", "-p", path, "-t", fstype) if fstype else ("fsck", "-p", path))


def _find_obstacle(path: str, fstype: str) -> str:
    """Return why the installed programs cannot check a disk, or ""."""
    checker = f"fsck.{fstype or 'ext2'}"  # the default of fsck(8)
    if not jobs.find_program(checker):
        return f"{checker} is not installed"
    if jobs.find_program("fsck") and not _is_applet("fsck"):
        return ""  # that of util-linux detects the type and looks up a label
    if not fstype:
        return "its type is unknown; write it in /etc/fstab"
    if is_tag(path) and not fstype.startswith("ext"):
        return f"{checker} needs a device; install findfs of util-linux"
    return ""


def _find_type(check: ListedCheck, path: str, state: DiskState) -> str:
    """Return the type of a disk's file system, or "" if it is unknown."""
    if check.disk == state.root_disk:
        return state.mounted["/"].fstype
    if check.entry.fstype != "auto" and "," not in check.entry.fstype:
        return check.entry.fstype
    if not jobs.find_program("blkid"):
        return ""
    _, output = jobs.read_output(("blkid", path))
    return output.partition(' TYPE="')[2].partition('"')[0]


def _skip(path: str, reason: str) -> JobState:
    text = f"fsck -p {path}: skipped because {reason}"
    jobs.report(text)
    return JobState(SKIPPED, text)
