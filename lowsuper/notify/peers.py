"""The daemons of one master that may notify, and to which of them a process belongs."""

from __future__ import annotations

import os

from lowsuper.cgroup import paths
from lowsuper.linux import procfs
from lowsuper.linux.pidfd import exit_info, has_ended

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns, RunId

    class Life(Protocol):
        """What is asked of one life of a daemon."""

        run: RunId

        @property
        def known_pid(self) -> int:
            """The pid of its main process, also when that has ended; 0: not known yet."""

        @property
        def known_pidfd(self) -> int:
            """The pidfd of the same, which stays the life's; -1: there is none."""

        @property
        def keeper_pid(self) -> int:
            """The pid of the process that keeps its domain; 0: there is none."""

        @property
        def leaf(self) -> Leaf | None:
            """Its leaf on the cgroup rung."""


PARENTS_MOST = 1000


class Peer:
    """One run of one daemon that may notify."""

    __slots__ = (
        "access_all",
        "awaited_until",
        "fed",
        "found",
        "interval",
        "is_fed",
        "is_late",
        "is_ready",
        "is_up",
        "life",
        "main",
        "name",
        "phase",
        "run",
        "said",
        "status",
    )

    def __init__(self, spec: DaemonSpec, run: RunId, life: Life, *, found: bool) -> None:
        """Begin with a life that has said nothing; `found`: another master has started it."""
        self.name, self.run, self.life = spec.name, run, life
        self.access_all = spec.notify_access == "all"
        self.interval: Ns = spec.watchdog or 0
        self.main: tuple[int, int] = (0, 0)  # what it said is its main process: pid and inode
        self.found = found
        self.awaited_until: Ns = 0  # as it has asked for; counts until it is ready
        self.is_up = False  # it is ready, whoever said so
        self.is_late = False  # it is waited for
        self.is_ready = False  # it said so
        self.is_fed = False  # its watchdog runs...
        self.fed: Ns = 0  # ...since then
        self.status = self.phase = ""
        self.said: set[str] = set()  # what the operator was told once


class Peers:
    """The daemons that may notify, by name."""

    def __init__(self, instance: Callable[[], str]) -> None:
        """Begin with none; `instance` tells how this master's cgroups are named, or ""."""
        self._instance = instance
        self._peers: dict[str, Peer] = {}
        self._leaves: dict[int | str, Peer] = {}  # by the inode of a leaf, and by its name
        self._mains: dict[int, Peer] | None = None  # by pid; made anew where it may be wrong
        self._is_fresh = False

    def names(self) -> tuple[str, ...]:
        """Return the names of all."""
        return tuple(self._peers)

    def get(self, name: str) -> Peer | None:
        """Return the one with a name."""
        return self._peers.get(name)

    def add(self, peer: Peer) -> None:
        """Know one more; the last of its name was removed."""
        self._peers[peer.name] = peer
        self._mains = None
        leaf = peer.life.leaf
        if leaf is not None:
            self._leaves |= {leaf.id: peer, leaf.path.rpartition("/")[2]: peer}

    def rename(self, peer: Peer, new: str) -> None:
        """Let a daemon have another name, and its own free for the next."""
        del self._peers[peer.name]
        peer.name = new
        self._peers[new] = peer

    def remove(self, name: str) -> Peer | None:
        """Forget one, and return it if it was there."""
        peer = self._peers.pop(name, None)
        if peer is not None:
            self._mains = None
            self._leaves = {key: each for key, each in self._leaves.items() if each is not peer}
        return peer

    def name_main(self, peer: Peer, pid: int, inode: int) -> None:
        """Take note that another process is the main one; the inode of its pidfd, 0: unknown."""
        peer.main = (pid, inode)
        self._mains = None

    def begin_turn(self) -> None:
        """Numbers of processes may have changed since the last turn of the loop."""
        self._is_fresh = False

    def find_main(self, pid: int) -> Peer | None:
        """Return the daemon whose main process has a number."""
        if self._mains is not None:
            peer = self._mains.get(pid)
            if peer is not None or self._is_fresh:
                return peer
        self._is_fresh = True  # once a turn is enough, whoever asks
        self._mains = {peer.life.known_pid: peer for peer in self._peers.values()}
        self._mains |= {peer.main[0]: peer for peer in self._peers.values() if peer.main[0]}
        self._mains.pop(0, None)
        return self._mains.get(pid)

    def find_home(self, pid: int, pidfd: int) -> Peer | None:
        """Return the daemon in whose kill domain a process is, or was when it ended.

        Args:
            pid: of the process.
            pidfd: of the same, which stays the caller's; -1: there is none.
        """
        info = exit_info(pidfd) if pidfd >= 0 else None
        if info is not None and (peer := self._leaves.get(info.cgroup_id)) is not None:
            return peer
        path = paths.directory_of(procfs.cgroup_of(pid))
        place = paths.find_place(path) if path else None
        if place is not None and place.instance == self._instance():
            leaf = f"{place.daemon}.{place.run}"  # of two with a name this is the right one
            return self._leaves.get(leaf) or self._peers.get(place.daemon)
        return self._find_kept(pid)

    def _find_kept(self, pid: int) -> Peer | None:
        """Return the daemon whose top process is an ancestor of a process."""
        keepers = {find_top_pid(peer.life): peer for peer in self._peers.values()}
        keepers.pop(0, None)
        if not keepers:
            return None
        for _ in range(PARENTS_MOST):
            parent = procfs.parent_of(pid)
            if parent <= 1:
                return None
            if (peer := keepers.get(parent)) is not None:
                if not peer.life.known_pid:
                    # Race: the keeper has not told the number of the process that it began with.
                    self.name_main(peer, pid, 0)
                return peer
            pid = parent
        return None


def find_top_pid(life: Life) -> int:
    """Return the pid of a run's keeper or, without one, of its running main process; else 0."""
    if keeper := life.keeper_pid:
        return keeper
    return life.known_pid if life.known_pidfd >= 0 and not has_ended(life.known_pidfd) else 0


def is_process(pidfd: int, peer: Peer, pid: int) -> bool:
    """Return whether a sender is the very process, and not another one of the same number.

    Args:
        pidfd: of the sender; -1: the kernel gives none.
        peer: the daemon whose main process it is said to be.
        pid: of the sender.

    Before Linux 6.9 all pidfds are one inode, and the number has to do: that of a child which we
    have not reaped is given to no other.
    """
    if pidfd < 0:
        return True
    inode = peer.main[1] if pid == peer.main[0] else 0
    if not inode:
        own = peer.life.known_pidfd
        if own < 0 or pid != peer.life.known_pid:
            return True
        inode = os.fstat(own).st_ino
    return os.fstat(pidfd).st_ino == inode
