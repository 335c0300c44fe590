"""Load time zones for calendar schedules.

Zone files in a jail are untrusted, so only small regular files are read.
"""

from __future__ import annotations

import io
import os
import stat
import struct
from errno import EIO, EMFILE, ENFILE, ENOMEM
from zoneinfo import ZoneInfo

LOCALTIME_PATH = "/etc/localtime"
ZONEINFO_DIRECTORY = "/usr/share/zoneinfo/"
_MAX_FILE_SIZE = 1 << 20
_TRANSIENT_ERRNOS = (EIO, EMFILE, ENFILE, ENOMEM)
_DEFAULT_TRANSITIONS = ",M3.2.0,M11.1.0"  # glibc's, for a daylight saving zone without dates


def find_zone(name: str | None, directory: str | None = None) -> ZoneInfo:
    """Return the time zone for a TZ value; see tzset(3).

    Args:
        name: A name such as Europe/Berlin, a path or a rule. "" is UTC; None is the system zone.
        directory: The value of TZDIR, which is searched before the system directory.

    Raises:
        ValueError: The time zone is unknown, or cannot be read at the moment.
    """
    if name is None:
        return _read_zone(LOCALTIME_PATH) or _zone_from_rule("UTC0")
    name = name.removeprefix(":").removeprefix(ZONEINFO_DIRECTORY)
    if name in ("", "UTC", "GMT"):
        return _zone_from_rule("UTC0")
    for base in (directory, ZONEINFO_DIRECTORY):
        if base and (zone := _read_zone(os.path.join(base, name))):  # `name` may be absolute
            return zone
    for rule in (name, name.removesuffix(",") + _DEFAULT_TRANSITIONS):
        try:
            return _zone_from_rule(rule)
        except ValueError:
            continue
    raise ValueError(f"unknown time zone {name!r}")


def _read_zone(path: str) -> ZoneInfo | None:
    """Load a tzfile(5) file; return None if it is missing or invalid."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY)
    except OSError as error:
        # Only a missing /etc/localtime means UTC. Any other name may still be a rule.
        if path == LOCALTIME_PATH and error.errno in _TRANSIENT_ERRNOS:
            raise ValueError(f"cannot read {path}: {error.strerror}") from None
        return None
    try:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode) or status.st_size > _MAX_FILE_SIZE:
            return None
        # zoneinfo loops forever on a truncated file that lacks the final newline.
        return ZoneInfo.from_file(io.BytesIO(os.read(fd, _MAX_FILE_SIZE) + b"\n\n"), key=path)
    except AssertionError, OSError, ValueError, struct.error:
        return None
    finally:
        os.close(fd)


def _zone_from_rule(rule: str) -> ZoneInfo:
    """Return the time zone for a POSIX rule such as CET-1CEST,M3.5.0,M10.5.0/3.

    The rule is wrapped in a minimal tzfile(5) image so that zoneinfo can parse it.

    Raises:
        ValueError: The rule is invalid.
    """
    counts = struct.pack(">6l", 0, 0, 0, 0, 1, 4)
    part = b"TZif2" + bytes(15) + counts + struct.pack(">lBB", 0, 0, 0) + b"UTC\0"
    data = part + part + b"\n" + rule.encode("ascii") + b"\n"
    return ZoneInfo.from_file(io.BytesIO(data), key=rule)
