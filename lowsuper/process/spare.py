"""The next processes of daemons that run, prepared up to their first step: see spare.c.

To clone and to execute the helper is most of a start. Where that was done beforehand a start is one
word to a process that waits. It is used only if the daemon would get the same now: the same plan,
and the same files under the numbers of its descriptors. All else is looked up after the word.

For everybody else there is no such process: it is in a cgroup of its own, and ends with the master,
with a reload, and with the daemon's.
"""

from __future__ import annotations

import os

from lowsuper.core.record import Record
from lowsuper.core.spare import find_awaited, is_to_run, wants_spare
from lowsuper.core.units import SECOND, SIGKILL
from lowsuper.linux.pidfd import reap, send_signal
from lowsuper.process.spawn import Child, wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.daemon import State
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.loop import Loop
    from lowsuper.process.launch import Launcher, Start
    from lowsuper.process.plan import SpawnPlan

TIMER = "spare\0"  # no daemon has such a name
AFTER: Ns = 4 * SECOND  # a daemon that dies earlier is not started again at once
PATIENCE_MS = 1000  # for the end of what was killed


class Spare(Record):
    """A process that waits."""

    spec: DaemonSpec
    run: RunId  # the one that it is for
    start: Start
    files: tuple[tuple[int, int], ...]  # see `identify_files`
    child: Child
    leaf: Leaf


def identify_files(plan: SpawnPlan) -> tuple[tuple[int, int], ...]:
    """Return device and inode of each descriptor that a plan hands on."""
    found = [os.fstat(source.fd) for source in plan.fds if source.fd >= 0]
    return tuple((status.st_dev, status.st_ino) for status in found)


class Spares:
    """Has those of one master."""

    def __init__(
        self,
        loop: Loop,
        launcher: Launcher,
        children: dict[int, Callable[[], None]],
        spec: MasterSpec,
        prepare: Callable[[DaemonSpec], Start | None],
    ) -> None:
        """Have none yet.

        Args:
            loop: tells when it is time to prepare one.
            launcher: starts them.
            children: what is called when a child has ended, by its pid.
            spec: the configuration.
            prepare: returns what a daemon would be started with now; None: there is no room.
        """
        self._loop, self._launcher, self._children = loop, launcher, children
        self._prepare, self._awaited = prepare, find_awaited(spec)
        self._expected: dict[str, tuple[Ns, DaemonSpec, RunId]] = {}  # the earliest first
        self._waiting: dict[str, Spare] = {}
        self._ending: dict[int, Spare] = {}  # by their pids

    def use(self, spec: MasterSpec) -> None:
        """Adopt a new configuration."""
        self._awaited = find_awaited(spec)
        self.renew()

    def expect(self, spec: DaemonSpec, run: RunId) -> None:
        """Prepare a run once the one before, which has just begun, has lasted a while."""
        self.drop(spec.name)
        is_awaited, others = spec.name in self._awaited, len(self._expected) + len(self._waiting)
        if wants_spare(spec, run, is_awaited=is_awaited, others=others):
            self._expected[spec.name] = self._loop.now() + AFTER, spec, run
            self._set_timer()

    def _set_timer(self) -> None:
        if self._expected and not self._loop.time_of(TIMER):
            at = next(iter(self._expected.values()))[0]
            # Not in the past, as it would be called again in this turn.
            self._loop.set_timer(TIMER, max(at, self._loop.now()), self._on_timer)

    def _on_timer(self) -> None:
        """Prepare one; the others get theirs in the next turns."""
        for name, (at, spec, run) in self._expected.items():
            if at <= self._loop.now():
                del self._expected[name]
                self._make(spec, run)
            break
        self._set_timer()

    def _make(self, spec: DaemonSpec, run: RunId) -> None:
        try:
            start = self._prepare(spec)
            if start is None or start.rung != "cgroup":
                return
            files = identify_files(start.plan)
            child, leaf = self._launcher.launch(start, run, None, waits=True)
        except OSError:
            return  # its next start is an ordinary one, which tells what is wrong
        assert leaf is not None, "that is what the rung means"
        spare = self._waiting[spec.name] = Spare(spec, run, start, files, child, leaf)
        self._children[child.pid] = lambda: self._on_exit(spare)

    def take(self, start: Start) -> tuple[Child, Leaf] | None:
        """Let the process that waits be the daemon.

        Args:
            start: what the daemon is to be started with.

        Returns:
            The process and its leaf, the caller's; None: there is none, or it is not good any more.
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
            return None  # it has just ended
        os.close(child.channel_fd)
        del self._waiting[start.name], self._children[child.pid]
        return Child(child.pid, child.pidfd, child.error_fd, -1), spare.leaf

    def moved(self, name: str, state: State) -> None:
        """Take note that a daemon is in another state now."""
        if (name in self._waiting or name in self._expected) and not is_to_run(state):
            self.drop(name)

    def drop(self, name: str) -> None:
        """End the process that waits for a daemon, if there is one."""
        self._expected.pop(name, None)
        spare = self._waiting.pop(name, None)
        if spare is not None:
            self._ending[spare.child.pid] = spare
            send_signal(spare.child.pidfd, SIGKILL)

    def renew(self) -> None:
        """End all, which are out of date, and prepare them anew after a while."""
        for spare in tuple(self._waiting.values()):
            self.expect(spare.spec, spare.run)

    def _on_exit(self, spare: Spare) -> None:
        """One has ended, by us or by somebody else."""
        name, child = spare.spec.name, spare.child
        if self._waiting.get(name) is spare:
            del self._waiting[name]
        self._ending.pop(child.pid, None)
        for fd in (child.pidfd, child.error_fd, child.channel_fd):
            os.close(fd)
        try:
            spare.leaf.release()
        except OSError:
            return  # somebody else is in there: it is left to the sweep of the next master

    def close(self) -> None:
        """Do as `renew` does, and wait for the end of all."""
        self.renew()
        for pid, spare in tuple(self._ending.items()):
            wait_readable(spare.child.pidfd, PATIENCE_MS)
            if reap(spare.child.pidfd) is not None:
                del self._children[pid]
                self._on_exit(spare)
