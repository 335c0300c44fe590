"""Error texts from `check.facts` for which `check.problems` gives specific advice."""

from __future__ import annotations

READ_ONLY = "is on a read-only file system"
BAD_EXECUTABLE_FORMAT = "neither an ELF executable nor a script with a #! line"
