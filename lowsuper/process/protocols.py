"""The protocols of this package. They are separate so that a start need not import `typing`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.core.base.units import RunId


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


class TrackedRun(Protocol):
    """The properties of a daemon run that identify its processes."""

    run: RunId
    before_exit: Callable[[], None] | None  # called before the main process's exit is reported

    @property
    def command_pids(self) -> tuple[int, ...]:
        """The pids of the live shims of reload commands, which count as part of the run."""

    @property
    def known_pid(self) -> int:
        """The pid of the main process, even after its exit, or 0 if not known yet."""

    @property
    def known_pidfd(self) -> int:
        """The pidfd of the main process, or -1. The run keeps ownership."""

    @property
    def keeper_pid(self) -> int:
        """The pid of the shim or namespace init, or 0 if there is none."""

    @property
    def leaf(self) -> LeafCgroup | None:
        """The run's leaf cgroup, if any."""
