"""Initializes the system clock and the random number generator at boot."""

from __future__ import annotations

import os
import time
from errno import EINVAL, ENODATA, ENOENT
from fcntl import ioctl
from struct import Struct
lazy from calendar import timegm
lazy from hashlib import blake2b

from lowsuper.linux.files import closing_fd, unlink_if_exists
lazy from lowsuper.linux.paths import pathpolicy

DEVICES = "/sys/class/rtc"
READ_TIME = 0x80247009  # RTC_RD_TIME, see rtc(4)
_TIME = Struct("9i")  # struct rtc_time, as struct tm
ADD_ENTROPY = 0x40085203  # RNDADDENTROPY, see random(4)
_ENTROPY = Struct("ii")  # struct rand_pool_info without its bytes
SEED_BYTES = 256
MODE = 0o600


def find_rtc() -> str:
    """Return the RTC device to read, or "" if none exists or the kernel has already read one."""
    try:
        names = sorted(os.listdir(DEVICES))
    except FileNotFoundError:
        return ""
    for name in names:
        with open(f"{DEVICES}/{name}/hctosys", encoding="utf-8") as file:
            if file.read().strip() == "1":
                return ""
    return f"/dev/{names[0]}" if names else ""


def read_rtc(path: str) -> int | None:
    """Return the Unix time of a hardware clock kept in UTC, or None if its time is invalid."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        second, minute, hour, day, month, year, *_ = _TIME.unpack(
            ioctl(fd, READ_TIME, bytes(_TIME.size))
        )
    except OSError as error:
        if error.errno in (EINVAL, ENODATA):
            return None
        raise
    finally:
        os.close(fd)
    return timegm((year + 1900, month + 1, day, hour, minute, second))


def set_clock(reads_rtc: bool, timestamp_file: str | None) -> str:
    """Set the system clock from the RTC or a file's mtime; return a detail for the log.

    The result is empty if the clock was not changed. Timeouts are unaffected because they use
    CLOCK_MONOTONIC or CLOCK_BOOTTIME.

    Args:
        reads_rtc: Read the hardware clock unless the kernel has done so.
        timestamp_file: A file written during the previous boot; its mtime is the earliest valid
            time.

    Raises:
        OSError: The clock cannot be read or set.
    """
    device = find_rtc() if reads_rtc else ""
    now = read_rtc(device) if device else None
    source = f"from {device}"
    if now is None and timestamp_file is not None:
        try:
            now = int(os.stat(timestamp_file).st_mtime)
        except FileNotFoundError:
            return ""
        source = f"to the modification time of {timestamp_file}"
        if now <= time.time():
            return ""
    if now is None:
        return ""
    time.clock_settime(time.CLOCK_REALTIME, now)
    return f"set {source}"


def load_seed(path: str) -> str:
    """Seed the kernel's random number generator from a file; return a detail for the log.

    The file is replaced before the entropy is credited, so that no seed is credited twice.

    Raises:
        KernelError: The file cannot be read or replaced.
    """
    seed = b""
    try:
        fd = pathpolicy.open_path(path, "read", os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    except OSError as error:
        if error.errno != ENOENT:
            raise pathpolicy.wrap("open", path, error) from None
    else:
        seed = os.read(fd, SEED_BYTES)
        os.close(fd)
    with open("/dev/urandom", "wb", buffering=0) as device:
        device.write(seed)
        save_seed(path, seed)
        if len(seed) == SEED_BYTES:
            ioctl(device, ADD_ENTROPY, _ENTROPY.pack(8 * SEED_BYTES, SEED_BYTES) + seed)
    return "loaded" if seed else "no saved seed"


def save_seed(path: str, previous_seed: bytes = b"") -> None:
    """Atomically write a random seed for the next boot.

    `previous_seed` is mixed in because the kernel may not have gathered entropy yet.

    Raises:
        KernelError: The file cannot be written.
    """
    with open("/dev/urandom", "rb", buffering=0) as device:
        fresh = device.read(SEED_BYTES)
    seed = b"".join(
        blake2b(previous_seed + fresh, salt=number.to_bytes(16, "big")).digest()
        for number in range(SEED_BYTES // 64)
    )
    try:
        with pathpolicy.ResolvedPath(path, "entry") as file:
            _replace_durably(file.dir_fd, file.name, seed)
    except OSError as error:
        raise pathpolicy.wrap("write", path, error) from None


def _replace_durably(dir_fd: int, name: str, data: bytes) -> None:
    partial = f"{name}.part"
    unlink_if_exists(partial, dir_fd)
    fd = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, MODE, dir_fd=dir_fd)
    with closing_fd(fd):
        os.write(fd, data)
        os.fsync(fd)
    os.rename(partial, name, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    # Otherwise a power failure could undo the rename, and the old seed would be reused.
    with closing_fd(os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=dir_fd)) as fd:
        os.fsync(fd)
