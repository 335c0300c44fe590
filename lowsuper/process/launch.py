"""Runs a start that was prepared: makes its place in the kill domain, and clones into it.

All that can be known beforehand comes in a `Start`; what lives afterwards is `process.life`'s.
"""

from __future__ import annotations

import os
from errno import EMFILE

from lowsuper.core.errors import KernelError
from lowsuper.core.record import Record
from lowsuper.process.plan import EXEC

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.units import Ns, RunId
    from lowsuper.core.values import CgroupSetting
    from lowsuper.process.killdomain import Domains
    from lowsuper.process.plan import SpawnPlan
    from lowsuper.process.spawn import Child, Spawner


class Start(Record):
    """All that one start of a daemon needs, but for its run and its deadline."""

    plan: SpawnPlan
    packed: tuple[bytes, ...]  # the plan, as the helper reads it: see `spawn.pack_parts`
    rung: str  # of the kill domain
    survives: bool  # it outlives the master
    settings: tuple[CgroupSetting, ...]  # of its cgroup, which it gets on any rung for them

    @property
    def name(self) -> str:
        """Return the name of the daemon."""
        return self.plan.name


RESERVE = 32  # descriptors, for what the master itself is asked to do
START = 8  # those that one start takes for a moment
AMPLE = 16  # times as many as are needed at the end are more than any daemon takes


class Launcher:
    """Starts the daemons of one master."""

    def __init__(self, spawner: Spawner, domains: Domains) -> None:
        """Start nothing yet."""
        self._spawner, self._domains = spawner, domains

    def launch(
        self,
        start: Start,
        run: RunId,
        last: Leaf | None,
        *,
        until: Ns = 0,
        tell: Callable[[Leaf], None] | None = None,
        waits: bool = False,
    ) -> tuple[Child, Leaf | None]:
        """Start a program; what becomes of it is told by the child.

        Args:
            start: what was prepared.
            run: of the daemon.
            last: the empty leaf of the run before, which is taken over.
            until: CLOCK_BOOTTIME, when all of it has to be gone; 0: never.
            tell: is called with the leaf of one that outlives the master, before it is in there.
            waits: it gets as far as its first step; the rest is for a word: see `process.spare`.

        Returns:
            The child and its leaf, if it has one; both are the caller's.

        Raises:
            OSError: nothing was started.
        """
        leaf = last
        try:
            if leaf is not None and (start.settings or start.rung != "cgroup"):
                # Limits, and the counts of what met them, are those of one run.
                leaf.release()
                leaf = None
            # Where no keeper can hold the deadline, the guard of the leaf does.
            guarded = bool(until) and start.plan.role == EXEC
            if start.rung == "cgroup" or start.settings or guarded:
                leaf = leaf or self._domains.make_leaf(f"{start.name}.{run}", smart=start.survives)
                if start.settings:
                    self._domains.limit(leaf, start.settings)
                if guarded:
                    self._domains.fence(leaf, until, survives=start.survives)
                if tell is not None and start.rung == "cgroup":
                    tell(leaf)
            child = self._spawner.spawn(
                start.plan,
                leaf_fd=-1 if leaf is None else leaf.directory_fd,
                self_write=leaf is not None and self._domains.self_write,
                packed=b"".join(start.packed),
                fence=until,
                waits=waits,
            )
        except OSError:
            if leaf is not None:
                leaf.release()
            raise
        return child, leaf


class Reserve:
    """Sees that the master keeps the descriptors that it needs to end what it has started.

    Each daemon takes some while it runs, and one or two more when it ends; a client, a file that
    is read, or a guard that has to be replaced take others. What does not fit is refused at its
    start.
    """

    def __init__(self) -> None:
        """Ask for the limit, which the master has raised as far as it may."""
        import resource

        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._limit = 1 << 30 if limit < 0 else limit
        self._wanted = min(RESERVE, self._limit // 4) + START
        self._holders: set[str] = set()  # daemons with a reservation
        self._share = 0  # descriptors reserved for each of them

    def hold(self, names: Iterable[str], running: int, promised: int) -> None:
        """Reserve descriptors for running daemons, so that no other displaces them in a reload.

        Args:
            names: the daemons that may be stopped and started again.
            running: how many daemons share the descriptors now in use.
            promised: see `keep`.
        """
        self._holders.update(names)
        if running:
            self._share = min(START, (count_fds() + promised) // running + 1)

    def release(self, name: str | None = None) -> None:
        """Cancel the reservation of one daemon, or of all."""
        if name is None:
            self._holders.clear()
        else:
            self._holders.discard(name)

    def admit(self, name: str, running: Container[str], promised: int) -> None:
        """Refuse a start that does not fit, taking reservations into account.

        Raises:
            KernelError: EMFILE.
        """
        if name in self._holders:
            self.keep(0)  # it fitted before; other starts and stops borrow descriptors briefly
        else:
            absent = sum(holder not in running for holder in self._holders)
            self.keep(promised + absent * self._share)

    def is_ample(self, promised: int) -> bool:
        """Return whether there are enough whatever daemons have taken: see `keep`."""
        return self._limit >= AMPLE * (promised + self._wanted)

    def keep(self, promised: int) -> None:
        """Refuse a start after which the master could not end what it has.

        Args:
            promised: how many descriptors others will still need.

        Raises:
            KernelError: EMFILE.
        """
        if self.is_ample(promised):
            return
        if self._limit - count_fds() < self._wanted + promised:
            raise KernelError("spawn", EMFILE, "", "raise the hard limit of open files")


def count_fds() -> int:
    """Return how many descriptors this process has open; 0 without a /proc.

    See proc_pid_fd(5): the size of the directory tells it since Linux 6.2.
    """
    try:
        return os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))
    except OSError:
        return 0
