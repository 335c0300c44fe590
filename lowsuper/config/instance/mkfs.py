"""Detect an `mkfs` key that examines one disk and formats another."""

from __future__ import annotations

from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.core.spec.machine import FormatDisk
lazy from lowsuper.core.spec.values import ConfigOrigin

_SEPARATORS = str.maketrans(dict.fromkeys("'\";()&|<>=,", " "))
_EXPANDING = frozenset("*?[{$`")
_NOT_DISKS = (
    *("null", "zero", "full", "random", "urandom", "hwrng", "stdin", "stdout", "stderr", "fd/"),
    *("console", "tty", "hvc", "pts/", "kmsg", "log", "shm/", "watchdog", "tpm"),
)
"""The beginnings of the names in /dev that a command may use for its input or output."""


def check_target(action: FormatDisk, origin: ConfigOrigin) -> list[ConfigProblem]:
    """Warn if a command names disks, but neither the device of its key nor a partition of it."""
    disks = [word for word in list_paths(action) if _is_disk(word)]
    if not disks or any(_is_part_of(each, action.device) for each in disks):
        return []
    reason = f"the command names {disks[0]} instead of {action.device}, which may be another disk"
    advice = "name the same device in both places, for example with set-ph"
    return [ConfigProblem(origin, reason, advice=advice, is_error=False)]


def list_paths(action: FormatDisk) -> list[str]:
    """Return the absolute paths in the command, also within a script for the shell."""
    words = action.command.text.translate(_SEPARATORS).split()
    return [word for word in words if word.startswith("/")]


def _is_disk(word: str) -> bool:
    name = word.removeprefix("/dev/")
    return (
        name not in (word, "") and not name.startswith(_NOT_DISKS) and _EXPANDING.isdisjoint(name)
    )


def _is_part_of(path: str, device: str) -> bool:
    """Return whether a path is a device, or its partition as the kernel or udev would name it."""
    separators = ("p", "-part") if device[-1].isdigit() else ("", "-part")
    return path == device or any(path.removeprefix(device + x).isdigit() for x in separators)
