"""The standard input of daemons with `stdin = pipe`.

Each run gets a new pipe, so that it never reads what was meant for an earlier run. The master holds
the write end until the last reader has gone.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.linux.loop import HANGUP
from lowsuper.process.plan import FdSource
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.process.plan import SpawnPlan


class InputPipes:
    """Holds the write ends of the daemons' input pipes."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self._fds: dict[str, int] = {}  # by daemon name

    def add(self, plan: SpawnPlan, opened: list[int], *, survives: bool) -> SpawnPlan:
        """Return a plan with a new input pipe. The caller closes the descriptors in `opened`.

        A daemon that `survives` the master gets a descriptor that also counts as a writer, so that
        it does not read end-of-file when the master exits.
        """
        # A new master has no write end for a daemon that it adopts, so `attach` cannot write to it.
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        opened.append(read_fd)
        os.set_blocking(write_fd, False)
        self._hold(plan.name, write_fd)
        if survives:
            with suppress(FileNotFoundError):  # /proc is not mounted
                read_fd = os.open(f"/proc/self/fd/{read_fd}", os.O_RDWR | os.O_CLOEXEC)
                opened.append(read_fd)
        if plan.uid is not None:
            with suppress(OSError):
                os.fchown(read_fd, plan.uid, -1)  # allows the daemon to open /dev/stdin
        return plan.replace(fds=(FdSource(0, read_fd), *plan.fds[1:]))

    def write(self, name: str, data: bytes) -> int:
        """Write to a daemon's input without blocking, and return the number of bytes written.

        Raises:
            BrokenPipeError: The master has no pipe to the daemon, or the pipe has no reader.
        """
        if name not in self._fds:
            raise BrokenPipeError
        try:
            return os.write(self._fds[name], data)
        except BlockingIOError:
            return 0

    def rename(self, name: str, new_name: str) -> None:
        """Keep a running daemon's pipe under a new name."""
        if name in self._fds:
            self._hold(new_name, self._release(name))

    def save_state(self) -> dict[str, int]:
        """Return the state for `resume` after a re-exec."""
        return {name: InheritedFd(fd) for name, fd in self._fds.items()}

    def resume(self, saved: Mapping[str, int]) -> None:
        """Take over the pipes returned by `save_state`."""
        for name, fd in saved.items():
            self._hold(name, fd)

    def _hold(self, name: str, fd: int) -> None:
        self._close(name)
        self._fds[name] = fd
        self._loop.watch(fd, HANGUP, lambda: self._close(name))

    def _release(self, name: str) -> int:
        fd = self._fds.pop(name)
        self._loop.unwatch(fd)
        return fd

    def _close(self, name: str) -> None:
        if name in self._fds:
            os.close(self._release(name))
