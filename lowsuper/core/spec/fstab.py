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


class FstabEntry(Record):
    """A line of fstab(5) that has a mount point."""

    mount: FstabMount
    is_automatic: bool = True  # it is mounted at boot
    wants_check: bool = False  # the sixth field is not zero


def parse_entries(text: str) -> tuple[FstabEntry, ...]:
    """Return the file systems of an fstab(5) file."""
    entries = []
    for line in text.split("\n"):
        fields = [unescape(field) for field in line.strip("\0").split()]
        if len(fields) < 2 or fields[0].startswith("#") or not fields[1].startswith("/"):
            continue
        mount = FstabMount(fields[0].replace('"', ""), fields[1].rstrip("/") or "/", *fields[2:4])
        if mount.fstype in ("swap", "ignore") or "\0" in "".join(fields):
            continue
        is_automatic = mount.target == "/" or "noauto" not in mount.data.split(",")
        sixth = fields[5] if len(fields) > 5 else "0"
        entries.append(FstabEntry(mount, is_automatic, sixth.isdecimal() and int(sixth) > 0))
    return tuple(entries)


def parse_fstab(text: str) -> tuple[FstabMount, ...]:
    """Return the entries of an fstab(5) file that are mounted at boot."""
    return tuple(each.mount for each in parse_entries(text) if each.is_automatic)


def unescape(field: str) -> str:
    """Decode the escape sequences of getmntent(3)."""
    for char in " \t\n\\":
        field = field.replace(f"\\{ord(char):03o}", char)
    return field
