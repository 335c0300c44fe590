"""The time zone that times of day mean.

In a jail the files are somebody else's: one that is no regular file, or no small one, is none.
"""

from __future__ import annotations

import io
import os
import stat
import struct
from zoneinfo import ZoneInfo

LOCAL = "/etc/localtime"
ZONES = "/usr/share/zoneinfo/"
_LARGEST = 1 << 20
_DEFAULT_TRANSITIONS = ",M3.2.0,M11.1.0"  # glibc's, for a daylight saving zone without dates


def find_zone(name: str | None, directory: str | None = None) -> ZoneInfo:
    """Return a time zone.

    Args:
        name: as in TZ, see tzset(3): a name such as Europe/Berlin, its file, or a rule; "" is UTC.
            None: the machine's own.
        directory: the value of TZDIR, which is searched before the system's directory.

    Raises:
        ValueError: this machine does not know it.
    """
    if name is None:
        return _read_zone(LOCAL) or _make_zone("UTC0")
    name = name.removeprefix(":").removeprefix(ZONES)
    if name in ("", "UTC", "GMT"):
        return _make_zone("UTC0")
    for base in (directory, ZONES):
        if base and (zone := _read_zone(os.path.join(base, name))):  # `name` may be absolute
            return zone
    for rule in (name, name.removesuffix(",") + _DEFAULT_TRANSITIONS):
        try:
            return _make_zone(rule)
        except ValueError:
            continue
    raise ValueError(f"there is no time zone {name!r} on this machine")


def _read_zone(path: str) -> ZoneInfo | None:
    """Return what a file of tzfile(5) says; None: there is none."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY)
    except OSError:
        return None
    try:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode) or status.st_size > _LARGEST:
            return None
        # zoneinfo loops forever on a truncated file that lacks the final newline.
        return ZoneInfo.from_file(io.BytesIO(os.read(fd, _LARGEST) + b"\n\n"), key=path)
    except (AssertionError, OSError, ValueError, struct.error):
        return None
    finally:
        os.close(fd)


def _make_zone(rule: str) -> ZoneInfo:
    """Return the zone of a rule such as CET-1CEST,M3.5.0,M10.5.0/3.

    It is read from a file, as described in tzfile(5), that has nothing but the rule.

    Raises:
        ValueError: it is no rule.
    """
    counts = struct.pack(">6l", 0, 0, 0, 0, 1, 4)
    part = b"TZif2" + bytes(15) + counts + struct.pack(">lBB", 0, 0, 0) + b"UTC\0"
    data = part + part + b"\n" + rule.encode("ascii") + b"\n"
    return ZoneInfo.from_file(io.BytesIO(data), key=rule)
