"""Formats a device for the `mkfs` key, but only if that cannot destroy anything.

The lack of a file system's signature proves nothing: a disk that has lost its first erase block can
still be repaired. This code runs in a job; see `init.jobs`.

All devices of --roots must be present. The command does not run if it names another block device
that is not blank, and neither the key's device nor a partition of it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from errno import EBUSY
from glob import glob

from lowsuper.config.instance.mkfs import list_paths
from lowsuper.core.base.errors import LowsuperError
from lowsuper.init import jobs
from lowsuper.init.disk_state import JobState
from lowsuper.init.steps import DONE
from lowsuper.linux import devices, proc
lazy from lowsuper.core.spec.machine import FormatDisk

BLANK_BYTES = 16 << 20
_CHUNK_BYTES = 64 << 10


def format_if_blank(action: FormatDisk) -> JobState:
    """Run the command if the device is blank.

    Raises:
        LowsuperError, OSError: The device is unreadable, is blank but must not be formatted, or is
            still blank after the command.
    """
    path = action.device
    if not (number := devices.device_number(path)):
        raise LowsuperError(f"{path} is not a block device")
    if not is_blank(path):
        return JobState(DONE, "not blank")
    for root in devices.list_root_paths():
        if not (other := devices.device_number(root)):  # later disks may have changed their names
            raise LowsuperError(f"{path} may be part of the A/B roots, because {root} is missing")
        if _overlaps(number, other):
            raise LowsuperError(f"{path} is part of the A/B roots")
    opened = filter(None, map(devices.device_number, _list_open_devices()))
    if _is_claimed(path) or any(_overlaps(number, other) for other in opened):
        raise LowsuperError(f"{path} is in use")
    if other := _find_endangered(action, number):
        raise LowsuperError(
            f"the command names {other}, which is not blank, instead of {path}; "
            "name the same device in both places"
        )
    jobs.report(f"formatting {path}, which is blank")
    result = jobs.run_command(action.command.argv)
    if result.outcome == DONE and is_blank(path):
        raise LowsuperError(
            f"{path} is still blank, so the command will run at every boot; "
            "check that it formats this device and no other"
        )
    return result


def is_blank(path: str) -> bool:
    """Return whether the first `BLANK_BYTES` of a device are all 0x00, or all 0xFF."""
    with open(path, "rb") as file:
        if (first := file.peek(1)[:1]) not in (b"\x00", b"\xff"):
            return False
        chunks = (file.read(_CHUNK_BYTES) for _ in range(BLANK_BYTES // _CHUNK_BYTES))
        return all(chunk == first * len(chunk) for chunk in chunks)


def _find_endangered(action: FormatDisk, target: str) -> str:
    """Return a disk with data that the command names in place of the device `target`, or ""."""
    others = []
    for path in list_paths(action):
        number = devices.device_number(path)
        if not number:
            continue
        if target in (number, devices.find_disk(number)):
            return ""  # any other disk is then an input, such as an image to copy
        others.append(path)
    return next((path for path in others if not is_blank(path)), "")


def _overlaps(one: str, other: str) -> bool:
    """Return whether two devices are the same, or one is a partition of the other."""
    return one in (other, devices.find_disk(other)) or devices.find_disk(one) == other


def _is_claimed(path: str) -> bool:
    """Return whether the kernel uses any part of a device, as for a mount, swap or RAID."""
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
    except OSError as error:
        if error.errno != EBUSY:
            raise
        return True
    return False


def _list_open_devices() -> Iterator[str]:
    """Yield the device files that processes and loop devices use, which need not claim them."""
    paths = []
    for link in glob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):  # it was closed meanwhile
            paths.append(os.readlink(link))
    for attribute in glob("/sys/block/*/loop/backing_file"):
        with suppress(OSError):  # it was detached meanwhile
            paths.append(proc.read_file(attribute).strip())
    return (path for path in paths if path.startswith("/dev/"))
