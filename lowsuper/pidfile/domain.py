"""Where the processes of a smart daemon live: kill domains that an earlier master has made.

A domain is found by the record of the daemon, or by its cgroup: a leaf `smart/NAME.RUN` of this
instance. Whether a process is in the domain is one of the proofs that it is the daemon.
"""

from __future__ import annotations

import os

from lowsuper.cgroup import paths
from lowsuper.core.identity import is_same
from lowsuper.core.units import SIGCONT, SIGKILL, SIGQUIT, SIGTERM
from lowsuper.linux import procfs
from lowsuper.linux.loop import READ, URGENT
from lowsuper.linux.native import pid_of
from lowsuper.linux.pidfd import has_ended, send_signal
from lowsuper.pidfile import records
from lowsuper.process.signals import list_below, signal_members

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.identity import Process, ProcessId
    from lowsuper.core.units import Ns
    from lowsuper.linux.loop import Loop
    from lowsuper.pidfile.judge import Recorded
    from lowsuper.process.killdomain import Domains
    from lowsuper.process.signals import Asked


class Territory:
    """Finds and compares domains for one master."""

    __slots__ = ("_domains",)

    def __init__(self, domains: Domains) -> None:
        """Look below the master's own cgroup, and where records say."""
        self._domains = domains

    def find_keeper(self, record: Recorded | None) -> int:
        """Return the pid of the process of ours that keeps a daemon's domain; 0: none lives."""
        pidfd = self.open_keeper(record)
        if pidfd < 0 or record is None or record.keeper is None:
            return 0
        os.close(pidfd)
        return record.keeper.pid

    def open_keeper(self, record: Recorded | None) -> int:
        """Return a pidfd of that process, which the caller closes; -1: none lives."""
        if record is None or record.keeper is None or record.boot_id != records.boot_id():
            return -1
        return open_same(record.keeper)

    def open_leaves(self, name: str, record: Recorded | None, path: str = "") -> list[Leaf]:
        """Return the populated leaves of a daemon, which the caller releases.

        Args:
            name: of the daemon.
            record: of the daemon, which may name a leaf of another place: an earlier master may
                have been started in another cgroup.
            path: directory of the cgroup of a process of it, or "".
        """
        leaves = self._domains.find_smart(name)
        known = {leaf.path for leaf in leaves}
        wanted = [] if record is None else [record.leaf]
        place = paths.describe_path(path)
        if place is not None and place.kind == "smart" and place.daemon == name:
            wanted.append(path)
        for other in wanted:
            if not other or other in known:
                continue
            from lowsuper.cgroup.elsewhere import open_leaf

            leaf = open_leaf(other)
            if leaf is None:
                continue
            if leaf.is_populated():
                known.add(other)
                leaves.append(leaf)
            else:
                leaf.release()
        for leaf in leaves:
            leaf.fencer = self._domains.fence_smart
        return leaves

    def leaves_of(self, name: str, record: Recorded | None, process: Process) -> list[Leaf]:
        """Return the same for a process that was found; none if it is in none of them."""
        path = paths.directory_of(procfs.cgroup_of(process.id.pid))
        leaves = self.open_leaves(name, record, path)
        if any(_is_in(path, leaf.path) for leaf in leaves):
            return leaves
        for leaf in leaves:  # what is in there, if anything, must not end with this process
            leaf.release()
        return []

    def place(self, name: str, record: Recorded | None, process: Process) -> tuple[bool, str]:
        """Return whether a process is in the domain of a daemon, and else in whose it is, or ""."""
        keeper = self.find_keeper(record)
        if record is not None and keeper:
            # The init of a pid namespace may be the daemon itself (ns_init = false).
            is_pending = record.main is None and record.keeper_kind == "pidns"
            is_init = keeper == process.id.pid and (is_pending or record.main == record.keeper)
            if is_init or procfs.is_below(process.id.pid, keeper):
                return True, ""
        path = paths.directory_of(procfs.cgroup_of(process.id.pid))
        is_recorded = record is not None and record.leaf and _is_in(path, record.leaf)
        if is_recorded and paths.is_ours(path):
            return True, ""
        place = paths.find_place(path)
        if place is None:
            return False, ""
        own = (place.instance, place.kind, place.daemon)
        if own == (self._domains.instance, "smart", name):
            return True, ""
        return False, f"{place.daemon} of {place.instance}"


def open_same(wanted: ProcessId) -> int:
    """Return a pidfd of a process of this boot if it lives, which the caller closes; else -1."""
    opened = procfs.open_process(wanted.pid)
    if opened is None:
        return -1
    pidfd, process = opened
    if is_same(process.id, wanted):
        return pidfd
    os.close(pidfd)
    return -1


def find_first(leaves: list[Leaf]) -> int:
    """Return the pid of the process in leaves that a start has begun with; 0: it has ended.

    Its parent is not in them, and it leads the session that a start makes. What it has left behind
    does not, or there are several that cannot be told apart.
    """
    members = {pid for leaf in leaves for pid in leaf.members() if pid > 0}
    first = [pid for pid in members if procfs.parent_of(pid) not in members and _leads_session(pid)]
    return first[0] if len(first) == 1 else 0


def _leads_session(pid: int) -> bool:
    try:
        return os.getsid(pid) == pid
    except ProcessLookupError:
        return False


def _is_in(path: str, directory: str) -> bool:
    return path == directory or path.startswith(f"{directory}/")


class LeafDomain:
    """The cgroups that earlier masters made for a daemon: one, as a rule."""

    __slots__ = ("_leaves", "_loop", "rung")

    def __init__(self, loop: Loop, leaves: list[Leaf], on_change: Callable[[], None]) -> None:
        """Take over the leaves; `on_change` is called when they may be empty."""
        self._loop, self._leaves, self.rung = loop, leaves, "cgroup"
        for leaf in leaves:
            leaf.forget_ooms()
            loop.watch(leaf.events_fd(), URGENT, on_change)

    @property
    def leaf(self) -> Leaf:
        """The one that is recorded, which stays the domain's."""
        return self._leaves[0]

    def is_empty(self) -> bool:
        """Return whether no live process is in them."""
        return not any(leaf.is_populated() for leaf in self._leaves)

    def find_oom(self) -> str:
        """Return which memory was out when a process in them was killed for that, or ""."""
        return next(filter(None, (leaf.find_oom() for leaf in self._leaves)), "")

    def members(self) -> list[int]:
        """Return the pids of the processes in them."""
        return [pid for leaf in self._leaves for pid in leaf.members()]

    def signal(self, signal: int, asked: Asked | None) -> None:
        """Send a signal to every process in them that was not asked before."""
        signal_members(self.members, signal, asked)

    def kill(self) -> None:
        """SIGKILL every process in them."""
        for leaf in self._leaves:
            leaf.kill()

    def fence(self, until: Ns, pid: int) -> bool:
        """See `Life.fence`; False also if a process is in none of them, 0: there is none."""
        for leaf in self._leaves:
            if leaf.fencer is None or not leaf.fencer(leaf, until):
                return False
        return not pid or any(leaf.holds(pid) for leaf in self._leaves)

    def release(self) -> None:
        """Stop to watch them; an empty directory goes."""
        for leaf in self._leaves:
            self._loop.unwatch(leaf.events_fd())
            leaf.release()


class KeeperDomain:
    """What a process of ours keeps that an earlier master started: shim.c, nsinit.c."""

    __slots__ = ("_loop", "_pidfd", "rung")

    def __init__(self, loop: Loop, rung: str, pidfd: int, on_change: Callable[[], None]) -> None:
        """Take over the keeper's pidfd. It ends with the last process of its domain."""
        self._loop, self.rung, self._pidfd = loop, rung, pidfd

        def on_end() -> None:
            # Once is enough: somebody may have killed the keeper, and not the daemon.
            on_change()
            loop.unwatch(pidfd)

        loop.watch(pidfd, READ, on_end)

    def is_empty(self) -> bool:
        """Return whether the keeper has ended."""
        return has_ended(self._pidfd)

    def signal(self, signal: int, asked: Asked | None) -> None:
        """Ask every process in it to end that was not asked before."""
        send_signal(self._pidfd, SIGCONT)  # only its parent would learn that it was stopped
        if asked is None:
            # Without a master it passes on this one only.
            send_signal(self._pidfd, SIGKILL if signal == SIGKILL else SIGTERM)
        else:
            signal_members(self.members, signal, asked)

    def members(self) -> list[int]:
        """Return the pids of all processes that it keeps, as far as they can be seen."""
        pid = pid_of(self._pidfd)
        return list_below(pid) if pid > 0 else []

    def kill(self) -> None:
        """SIGKILL every process in it."""
        # A namespace ends with its init; a shim must live on until it has ended the others.
        send_signal(self._pidfd, SIGKILL if self.rung == "pidns" else SIGQUIT)
        send_signal(self._pidfd, SIGCONT)

    def release(self) -> None:
        """Stop to watch it; the keeper goes on."""
        self._loop.unwatch(self._pidfd)
        os.close(self._pidfd)
