"""Launch a prepared daemon: create its kill domain and clone the process into it.

`PreparedStart` holds everything that can be computed in advance. `DaemonRun` tracks the process
afterwards.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Container, Iterable
from errno import EMFILE

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.record import Record
from lowsuper.process.plan import EXEC
lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.core.base.units import Ns, RunId
lazy from lowsuper.core.spec.values import CgroupSetting, DomainType
lazy from lowsuper.process.killdomain import KillDomainManager
lazy from lowsuper.process.plan import SpawnPlan
lazy from lowsuper.process.spawn import ChildProcess, Spawner


class PreparedStart(Record):
    """The inputs for starting a daemon, except the run ID and the kill deadline."""

    plan: SpawnPlan
    packed: tuple[bytes, ...]  # the serialized plan; see `spawn.pack_parts`
    domain_type: DomainType
    survives: bool  # the daemon outlives the master
    settings: tuple[CgroupSetting, ...]  # these require a cgroup with any domain type

    @property
    def name(self) -> str:
        """Return the name of the daemon."""
        return self.plan.name


RESERVED_FDS = 32  # descriptors kept free for the master's own work
FDS_PER_START = 8  # descriptors that one start uses temporarily
AMPLE_FACTOR = 16  # with a limit this many times the demand, counting is unnecessary


class DaemonLauncher:
    """Starts the daemons of one master."""

    def __init__(self, spawner: Spawner, domains: KillDomainManager) -> None:
        self._spawner = spawner
        self._domains = domains

    def launch(
        self,
        start: PreparedStart,
        run: RunId,
        previous_leaf: LeafCgroup | None,
        *,
        until: Ns = 0,
        on_leaf: Callable[[LeafCgroup], None] | None = None,
        waits: bool = False,
    ) -> tuple[ChildProcess, LeafCgroup | None]:
        """Spawn a daemon in its kill domain. The child's error pipe reports the result.

        Args:
            start: The prepared start.
            run: The ID of the new run.
            previous_leaf: The empty cgroup of the previous run. Ownership passes to this method.
            until: The kill deadline in CLOCK_BOOTTIME, or 0 for none.
            on_leaf: Called with a smart daemon's cgroup before the process enters it.
            waits: Pause the child before its first setup step; see `process.spare`.

        Returns:
            The child and its leaf cgroup, if any. The caller owns both.

        Raises:
            OSError: No process was started.
        """
        leaf = previous_leaf
        try:
            is_cgroup_domain = start.domain_type == "cgroup"
            # Limits and their event counters must not carry over to the next run.
            may_reuse = is_cgroup_domain and not start.settings
            if leaf is not None and not may_reuse:
                leaf.release()
                leaf = None
            # Without a shim or namespace init, the guard enforces the deadline.
            guarded = bool(until) and start.plan.role == EXEC
            # Limits and the guard need a cgroup even if the kill domain is of another type.
            if is_cgroup_domain or start.settings or guarded:
                leaf = leaf or self._domains.make_leaf(f"{start.name}.{run}", smart=start.survives)
                if start.settings:
                    self._domains.apply_limits(leaf, start.settings)
                if guarded:
                    self._domains.fence(leaf, until, survives=start.survives)
                if on_leaf is not None and is_cgroup_domain:
                    on_leaf(leaf)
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


class FdReserve:
    """Keeps enough file descriptors free for the master to stop its daemons.

    Each daemon uses several descriptors while it runs and one or two more while it stops. Clients,
    file reads and guard restarts need others. A start that would use up the reserve is refused.
    """

    def __init__(self) -> None:
        """Read RLIMIT_NOFILE, which the master has already raised as far as possible."""
        self._limit, _hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._min_free = min(RESERVED_FDS, self._limit // 4) + FDS_PER_START
        self._holders: set[str] = set()  # daemons with a reservation
        self._share = 0  # descriptors reserved for each of them

    def hold(self, names: Iterable[str], running: int, promised: int) -> None:
        """Reserve descriptors for running daemons, so that a reload cannot displace them.

        Args:
            names: The daemons that may be stopped and started again.
            running: How many daemons share the descriptors now in use.
            promised: See `require`.
        """
        self._holders.update(names)
        if running:
            # Estimate one daemon's need as the average of those running, rounded up.
            self._share = min(FDS_PER_START, (count_fds() + promised) // running + 1)

    def release(self, name: str | None = None) -> None:
        """Cancel the reservation of one daemon, or of all."""
        if name is None:
            self._holders.clear()
        else:
            self._holders.discard(name)

    def admit(self, name: str, running: Container[str], promised: int) -> None:
        """Raise EMFILE unless enough unreserved descriptors are free to start the daemon.

        `running` names the daemons that have a run. For `promised`, see `require`.
        """
        if name in self._holders:
            self.require(0)  # it fitted before; other starts and stops borrow descriptors briefly
        else:
            # A holder that is running already has its descriptors open, and they are counted.
            absent = sum(1 for holder in self._holders if holder not in running)
            self.require(promised + absent * self._share)

    def is_ample(self, promised: int) -> bool:
        """Return whether the limit is so high that open descriptors need not be counted."""
        return self._limit >= AMPLE_FACTOR * (promised + self._min_free)

    def require(self, promised: int) -> None:
        """Check that a start would leave enough descriptors to stop all daemons.

        Args:
            promised: How many more descriptors the other daemons will need.

        Raises:
            KernelError: EMFILE.
        """
        if self.is_ample(promised):
            return
        if self._limit - count_fds() < self._min_free + promised:
            raise KernelError("spawn", EMFILE, "", "raise the hard limit of open files")


def count_fds() -> int:
    """Return the number of open descriptors of this process, or 0 without /proc.

    Since Linux 6.2 that number is the size of the directory; see proc_pid_fd(5).
    """
    try:
        return os.stat("/proc/self/fd").st_size or len(os.listdir("/proc/self/fd"))
    except OSError:
        return 0
