"""Detect changes to the mount table of a namespace that a test has created."""

from __future__ import annotations

import os
import re
from pathlib import Path


class MountSnapshot:
    """The mount table of a process, by default the calling thread.

    A new namespace holds copies of the mounts of unrelated processes. If such a process unmounts
    its mount and removes the mount point, the kernel removes every copy; see mount_namespaces(7).
    That does not count as a change. umount(2) leaves the mount point, and counts.
    """

    def __init__(self, process: int | str = "thread-self") -> None:
        self._directory = Path("/proc", str(process))
        self._lines = self._read()

    def list_changes(self) -> list[str]:
        """Return the lines of mountinfo that were added or removed since the snapshot."""
        lines = self._read()
        return sorted({*(lines - self._lines), *filter(self._has_mount_point, self._lines - lines)})

    def _read(self) -> set[str]:
        text = os.fsdecode((self._directory / "mountinfo").read_bytes())
        return {line.replace("//deleted ", " ") for line in text.split("\n") if line}

    def _has_mount_point(self, line: str) -> bool:
        path = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), line.split(" ")[4])
        return os.path.lexists(f"{self._directory}/root{path}")
