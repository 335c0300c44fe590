"""Uses the boot record of a system with A/B roots; see UPDATES in lowsuper-init(8)."""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.core.base.record import Record
from lowsuper.linux.devices import boot_record_path
from lowsuper.linux.proc import read_optional

SECTOR_BYTES = 512

# The sectors; see csrc/init/record.c.
STATE = 0
FAILURES = 1
REASON = 2

MAX_FAILURES = "3"
_NO_REASON = "a reboot, kernel panic, watchdog reset or power failure preceded its confirmation"


class _BootState(Record):
    """The first line of the record, such as "a b tried"."""

    good_root: str  # the confirmed root
    other_root: str
    update_root: str  # where an update was installed, or ""
    update_status: str  # "new", "tried" or "failed"; "" if there is no update


def is_trial_boot() -> bool:
    """Return whether the active root is unconfirmed, and a reboot returns to a working one."""
    state = _read_state()
    if state.update_status != "tried":
        return False
    return _is_active(state.update_root) and not _find_abandoned_root()


def describe_failed_root() -> str:
    """Return why the system has left its confirmed root, or "" if it has not."""
    if root := _find_abandoned_root():
        return f"root {root} repeatedly failed to boot; running the other root"
    state = _read_state()
    if _is_active(state.other_root) and state.update_status != "tried":
        return f"root {state.good_root} is missing or damaged; running the other root"
    return ""


def record_trial_failure(reason: str) -> None:
    """In a trial boot, leave the first reason for a rollback to the old root, which logs it."""
    if is_trial_boot() and not _read_words(REASON):
        data = os.fsencode(" ".join(reason.split()))[: SECTOR_BYTES - 1] + b"\n"
        with suppress(OSError), open(boot_record_path(), "r+b") as file:
            os.pwrite(file.fileno(), data.ljust(SECTOR_BYTES), REASON * SECTOR_BYTES)
            os.fsync(file.fileno())


def describe_rollback() -> str:
    """Return why the last update was rolled back, or "" if it was not."""
    state = _read_state()
    if state.update_status != "failed":
        return ""
    reason = "".join(filter(str.isprintable, " ".join(_read_words(REASON))))
    return f"the update on root {state.update_root} was rolled back: {reason or _NO_REASON}"


def _find_abandoned_root() -> str:
    """Return the root that lowsuper-init has switched away from, or ""."""
    match _read_words(FAILURES):
        case [root, failures] if failures == MAX_FAILURES and not _is_active(root):
            return root
        case _:
            return ""


def _is_active(root: str) -> bool:
    return f"--root={root}" in read_optional("/proc/1/cmdline").split("\0")


def _read_state() -> _BootState:
    """Parse the first sector. If it is missing or damaged, root a counts as confirmed."""
    words = _read_words(STATE)
    update_root = ""
    update_status = ""
    if len(words) == 3:
        _, update_root, update_status = words
    if words and words[0] == "b":
        return _BootState("b", "a", update_root, update_status)
    return _BootState("a", "b", update_root, update_status)


def _read_words(sector: int) -> list[str]:
    """Return the words in the first line of a sector, or [] if there is no record."""
    try:
        with open(boot_record_path(), "rb") as file:
            data = os.pread(file.fileno(), SECTOR_BYTES, sector * SECTOR_BYTES)
    except OSError:
        return []
    return os.fsdecode(data.replace(b"\0", b" ").partition(b"\n")[0]).split()
