"""Ties the probes and `lowsuper exec` commands of a legion's daemons to its lease.

The shims of these commands share one timer per legion and kill their commands when it expires. The
master renews the timer, so it needs no channel to the shims; that of `exec` belongs to the client.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from errno import ETIME
from time import CLOCK_BOOTTIME, clock_gettime_ns

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import native
from lowsuper.linux.inherited_fds import InheritedFd
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.saved_state import SavedCommandFences
lazy from lowsuper.process.children import Children


class CommandFences:
    """The lease timers of all legions, and the `exec` commands that run under them."""

    def __init__(self, children: Children, on_exit: Callable[[str], None]) -> None:
        """`on_exit` is called with the legion's name when an `exec` command is gone."""
        self._children = children
        self._on_exit = on_exit
        self._deadlines: dict[str, Ns] = {}
        self._timers: dict[str, int] = {}  # created on first use in each term as the lord
        self._shims: dict[int, str] = {}  # the legion by PID

    def renew(self, legion: str, until: Ns) -> None:
        """Let a legion's commands run until a CLOCK_BOOTTIME deadline."""
        self._deadlines[legion] = until
        if legion in self._timers:
            native.timerfd_settime(self._timers[legion], until)

    def revoke(self, legion: str) -> None:
        """Kill a legion's commands, and refuse new ones."""
        self.renew(legion, 1)
        if legion in self._timers:
            os.close(self._timers.pop(legion))

    def is_held(self, legion: str) -> bool:
        """Return whether a legion's commands may run."""
        return self._deadlines.get(legion, 0) > clock_gettime_ns(CLOCK_BOOTTIME)

    def prepare(self, legion: str) -> tuple[Ns, int]:
        """Return the deadline and the timer for `command_run.spawn_command`, or raise OSError."""
        if not self.is_held(legion):
            raise KernelError("fence", ETIME, legion, "this node does not hold the legion's lease")
        if legion not in self._timers:
            self._timers[legion] = native.timerfd_create(CLOCK_BOOTTIME)
            self.renew(legion, self._deadlines[legion])
        return self._deadlines[legion], self._timers[legion]

    def track(self, legion: str, pid: int) -> None:
        """Make a handover wait for the shim of an `exec` command."""
        self._shims[pid] = legion
        self._children.watch(pid, lambda: self._on_exit(self._shims.pop(pid)))

    def is_busy(self, legion: str) -> bool:
        """Return whether an `exec` command of a legion is running."""
        return legion in self._shims.values()

    def save_state(self) -> SavedCommandFences:
        """Return the state for `resume` after a re-exec."""
        return {
            "timers": {legion: InheritedFd(fd) for legion, fd in self._timers.items()},
            "shims": list(self._shims.items()),
        }

    def resume(self, saved: SavedCommandFences) -> None:
        """Take over the timers, which are still armed, and the commands."""
        self._timers.update(saved["timers"])
        for pid, legion in saved["shims"]:
            self.track(legion, pid)
