"""Parse the datagrams of sd_notify(3)."""

from __future__ import annotations

import os
from collections.abc import Mapping

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon.notifications import Message
lazy from lowsuper.core.base.units import Ns

MAX_STATUS = 200  # characters that are kept
MAX_WATCHDOG: Ns = 100 * 365 * 86_400 * SECOND
_INFINITY = (1 << 64) - 1  # as WATCHDOG_USEC, it disables the watchdog


def split_fields(data: bytes) -> dict[bytes, bytes]:
    """Return the assignments of a datagram. As in systemd, it may end with a NUL byte."""
    fields = {}
    for line in data.removesuffix(b"\0").split(b"\n"):
        name, equals, value = line.partition(b"=")
        if equals:
            fields[name] = value
    return fields


def parse_message(fields: Mapping[bytes, bytes]) -> Message:
    """Return what the assignments say about readiness and the watchdog."""
    extension = parse_number(fields.get(b"EXTEND_TIMEOUT_USEC"))
    return Message(
        ready=fields.get(b"READY") == b"1",
        reloading=fields.get(b"RELOADING") == b"1",
        stopping=fields.get(b"STOPPING") == b"1",
        ping=fields.get(b"WATCHDOG") == b"1",
        trigger=fields.get(b"WATCHDOG") == b"trigger",
        interval=_parse_interval(fields.get(b"WATCHDOG_USEC")),
        extension=None if extension is None else extension * 1000,
    )


def _parse_interval(value: bytes | None) -> Ns | None:
    microseconds = parse_number(value)
    if microseconds is None:
        return None
    return 0 if microseconds == _INFINITY else min(microseconds * 1000, MAX_WATCHDOG)


def update_status(status: str, fields: Mapping[bytes, bytes]) -> str:
    """Return a daemon's status text after STATUS= and ERRNO=."""
    if b"STATUS" in fields:
        status = sanitize_status(fields[b"STATUS"])
    if (number := parse_number(fields.get(b"ERRNO"))) and number < 4096:
        suffix = f"({os.strerror(number)})"
        if not status.endswith(suffix):
            status = f"{status[:MAX_STATUS]} {suffix}".strip()
    return status


def parse_number(value: bytes | None) -> int | None:
    """Return a decimal number, or None if the value is missing or invalid."""
    if value is None or not value.isdigit() or len(value) > 20:
        return None
    return int(value)


def sanitize_status(value: bytes) -> str:
    """Decode, sanitize and truncate text from a daemon for display on one line."""
    text = value[: 4 * MAX_STATUS].decode("utf-8", "replace")
    kept = "".join(char if char.isprintable() else "?" for char in text)
    return kept.strip()[:MAX_STATUS]
