"""Spares: pre-forked helper processes that make restarts faster; see spare.c.

Cloning and executing the helper takes most of the time of a start. A spare has done both and waits
for one byte. It is used only if the plan and the files behind its descriptors are unchanged;
everything else is resolved after it wakes up.

A spare has its own cgroup and is not counted as part of the daemon. It is killed when the master
exits or reloads, or when its daemon is stopped.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

from lowsuper.core.base.record import Record
from lowsuper.core.base.signals import SIGKILL
from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon.spare_policy import find_dependencies, stays_active, wants_spare
from lowsuper.linux.files import close_all
from lowsuper.linux.pidfd import reap, send_signal
from lowsuper.process.spawn import ChildProcess, wait_readable
lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.core.base.units import Ns, RunId
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.process.context import ProcessContext
lazy from lowsuper.process.launch import DaemonLauncher, PreparedStart
lazy from lowsuper.process.plan import SpawnPlan

TIMER = "spare"
MIN_UPTIME: Ns = 4 * SECOND  # a daemon that exits sooner is not restarted immediately anyway
TIMEOUT_MS = 1000  # for a killed spare to exit


class SpareProcess(Record):
    """A pre-forked helper process that waits to become a daemon's next run."""

    spec: DaemonSpec
    run: RunId  # the run that it will become
    start: PreparedStart
    files: tuple[tuple[int, int], ...]  # see `identify_files`
    child: ChildProcess
    leaf: LeafCgroup


def identify_files(plan: SpawnPlan) -> tuple[tuple[int, int], ...]:
    """Return the device and inode of each descriptor that a plan passes to the daemon."""
    statuses = [os.fstat(source.fd) for source in plan.fds if source.fd >= 0]
    return tuple((status.st_dev, status.st_ino) for status in statuses)


class SpareProcessPool:
    """Manages the pre-forked spare processes of one master."""

    def __init__(
        self,
        context: ProcessContext,
        launcher: DaemonLauncher,
        spec: MasterSpec,
        prepare: Callable[[DaemonSpec], PreparedStart | None],
    ) -> None:
        """Create an empty pool.

        `prepare` returns a daemon's current start parameters, or None if descriptors are scarce.
        """
        self._loop = context.loop
        self._launcher = launcher
        self._children = context.children
        self._prepare = prepare
        self._awaited = find_dependencies(spec)
        self._scheduled: dict[str, tuple[Ns, DaemonSpec, RunId]] = {}  # the earliest first
        self._waiting: dict[str, SpareProcess] = {}
        self._exiting: dict[int, SpareProcess] = {}  # by pid

    def configure(self, spec: MasterSpec) -> None:
        """Apply a new configuration."""
        self._awaited = find_dependencies(spec)
        self.renew()

    def schedule(self, spec: DaemonSpec, run: RunId) -> None:
        """Schedule a spare for the next run of a daemon that has just started."""
        self.drop(spec.name)
        is_awaited = spec.name in self._awaited
        others = len(self._scheduled) + len(self._waiting)
        if wants_spare(spec, run, has_dependents=is_awaited, spare_count=others):
            self._scheduled[spec.name] = self._loop.now() + MIN_UPTIME, spec, run
            self._set_timer()

    def _set_timer(self) -> None:
        if self._scheduled and not self._loop.timer_deadline(TIMER):
            at = next(iter(self._scheduled.values()))[0]
            # A timer in the past would fire again in this loop iteration.
            self._loop.set_timer(TIMER, max(at, self._loop.now()), self._on_timer)

    def _on_timer(self) -> None:
        """Create at most one spare per event loop iteration."""
        for name, (at, spec, run) in self._scheduled.items():
            if at <= self._loop.now():
                del self._scheduled[name]
                self._create(spec, run)
            break
        self._set_timer()

    def _create(self, spec: DaemonSpec, run: RunId) -> None:
        try:
            start = self._prepare(spec)
            if start is None or start.domain_type != "cgroup":
                return
            files = identify_files(start.plan)
            child, leaf = self._launcher.launch(start, run, None, waits=True)
        except OSError:
            return  # the next start runs without a spare and reports the error
        assert leaf is not None, "a cgroup kill domain must have a leaf"
        spare = self._waiting[spec.name] = SpareProcess(spec, run, start, files, child, leaf)
        self._children.watch(child.pid, lambda: self._on_exit(spare))

    def has(self, name: str) -> bool:
        """Return whether a spare is waiting to become this daemon."""
        return name in self._waiting

    def take(self, start: PreparedStart) -> tuple[ChildProcess, LeafCgroup] | None:
        """Wake the daemon's spare and return its process and cgroup, which the caller owns.

        Return None if there is no spare or it no longer matches `start`.
        """
        spare = self._waiting.get(start.name)
        if spare is None:
            return None
        if (spare.start, spare.files) != (start, identify_files(start.plan)):
            return None
        child = spare.child
        try:
            os.write(child.channel_fd, b"!")
        except OSError:
            return None  # the spare has just exited
        os.close(child.channel_fd)
        del self._waiting[start.name]
        self._children.forget(child.pid)
        return ChildProcess(child.pid, child.pidfd, child.error_fd, -1), spare.leaf

    def on_state_change(self, name: str, state: State) -> None:
        """Discard a daemon's spare if its new state will not lead to a restart."""
        if (name in self._waiting or name in self._scheduled) and not stays_active(state):
            self.drop(name)

    def drop(self, name: str) -> None:
        """Kill or cancel a daemon's spare, if it has one."""
        self._scheduled.pop(name, None)
        spare = self._waiting.pop(name, None)
        if spare is not None:
            self._exiting[spare.child.pid] = spare
            send_signal(spare.child.pidfd, SIGKILL)

    def renew(self) -> None:
        """Kill all spares and schedule replacements."""
        for spare in tuple(self._waiting.values()):
            self.schedule(spare.spec, spare.run)

    def _on_exit(self, spare: SpareProcess) -> None:
        """Release the descriptors and cgroup of a spare that has exited."""
        name = spare.spec.name
        child = spare.child
        if self._waiting.get(name) is spare:
            del self._waiting[name]
        self._exiting.pop(child.pid, None)
        close_all((child.pidfd, child.error_fd, child.channel_fd))
        with suppress(OSError):  # another process is in the cgroup; the next master cleans it up
            spare.leaf.release()

    def close(self) -> None:
        """Like `renew`, but wait for the killed spares to exit."""
        self.renew()
        for pid, spare in tuple(self._exiting.items()):
            wait_readable(spare.child.pidfd, TIMEOUT_MS)
            if reap(spare.child.pidfd) is not None:
                self._children.forget(pid)
                self._on_exit(spare)
