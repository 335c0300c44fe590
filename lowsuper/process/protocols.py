"""The protocols of this package. They are separate so that a start need not import `typing`."""

from __future__ import annotations

from typing import Protocol


class Run(Protocol):
    """The processes of one run of a plain or smart daemon; see `DaemonRun`."""

    @property
    def over(self) -> bool:
        """Whether all of them have exited."""

    @property
    def known_pid(self) -> int:
        """The pid of the main process, even after its exit."""

    @property
    def known_pidfd(self) -> int:
        """Its pidfd, or -1."""

    @property
    def keepers(self) -> tuple[int, ...]:
        """The shims or namespace inits above the daemon's processes."""

    @property
    def command_pids(self) -> tuple[int, ...]:
        """The shims of its reload commands."""

    def members(self) -> list[int]:
        """Return the pids of all visible processes."""
