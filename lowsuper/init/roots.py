"""Reads the boot record of a system with A/B roots; see UPDATES in lowsuper-init(8)."""

from __future__ import annotations

import os

from lowsuper.init.boot import read_file
from lowsuper.linux.devices import boot_record_path

SECTOR_BYTES = 512
STATE, FAILURES = 0, 1  # the sectors; see csrc/init/record.c
MAX_FAILURES = "3"


def is_trial_boot() -> bool:
    """Return whether the active root is unconfirmed, and a reboot returns to a working one."""
    words = _read_words(STATE)
    return words[2:] == ["tried"] and _is_active(words[1]) and not _find_abandoned_root()


def describe_failed_root() -> str:
    """Return why the system has left its confirmed root, or "" if it has not."""
    if root := _find_abandoned_root():
        return f"root {root} repeatedly failed to boot; running the other root"
    words = _read_words(STATE)
    good, other = "ba" if words[:1] == ["b"] else "ab"
    if _is_active(other) and words[2:] != ["tried"]:
        return f"root {good} is missing or damaged; running the other root"
    return ""


def _find_abandoned_root() -> str:
    """Return the root that lowsuper-init has switched away from, or ""."""
    words = _read_words(FAILURES)
    return words[0] if words[1:] == [MAX_FAILURES] and not _is_active(words[0]) else ""


def _is_active(root: str) -> bool:
    return f"--root={root}" in read_file("/proc/1/cmdline").split("\0")


def _read_words(sector: int) -> list[str]:
    """Return the words in the first line of a sector, or [] if there is no record."""
    try:
        with open(boot_record_path(), "rb") as file:
            data = os.pread(file.fileno(), SECTOR_BYTES, sector * SECTOR_BYTES)
    except OSError:
        return []
    return os.fsdecode(data.replace(b"\0", b" ").partition(b"\n")[0]).split()
