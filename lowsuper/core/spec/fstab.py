"""The entries of fstab(5), for the `fstab` key of [machine]."""

from __future__ import annotations

from lowsuper.core.base.record import Record

FSTAB = "/etc/fstab"


class FstabMount(Record):
    """Mount an fstab(5) entry with mount(8), which handles labels, helpers and all options."""

    wire_name = "FstabMount"

    source: str
    target: str
    fstype: str = "auto"
    data: str = "defaults"  # the options


def parse_fstab(text: str) -> tuple[FstabMount, ...]:
    """Return the entries of an fstab(5) file that are mounted at boot, with / first."""
    entries = []
    for line in text.split("\n"):
        fields = [unescape(field) for field in line.split()[:4]]
        if len(fields) < 2 or fields[0].startswith("#") or not fields[1].startswith("/"):
            continue
        entry = FstabMount(fields[0].replace('"', ""), fields[1].rstrip("/") or "/", *fields[2:])
        is_manual = "noauto" in entry.data.split(",") and entry.target != "/"
        if entry.fstype not in ("swap", "ignore") and not is_manual:
            entries.append(entry)
    return tuple(sorted(entries, key=lambda entry: entry.target != "/"))


def unescape(field: str) -> str:
    """Decode the escape sequences of getmntent(3)."""
    for char in " \t\n\\":
        field = field.replace(f"\\{ord(char):03o}", char)
    return field
