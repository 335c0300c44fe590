"""The protocols of this package. They are separate so that a start need not import `typing`."""

from __future__ import annotations

from typing import Protocol


class CompanionFiles(Protocol):
    """Files that accompany a socket file and are recreated with it."""

    def watched(self) -> list[str]:
        """Return the paths to watch for removal."""

    def recreate_files(self) -> bool:
        """Recreate missing files; return whether any were missing, or raise on failure."""
