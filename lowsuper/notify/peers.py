"""Map the senders of sd_notify(3) messages to the daemons that they belong to."""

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
        """The properties of a daemon run that identify its processes."""

        run: RunId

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
        def leaf(self) -> Leaf | None:
            """The run's leaf cgroup, if any."""


PARENTS_MOST = 1000


class Peer:
    """The sd_notify(3) state of one daemon run."""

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
        """Create the initial state. `adopted` means that another master started the run."""
        self.name, self.run, self.life = spec.name, run, life
        self.access_all = spec.notify_access == "all"
        self.interval: Ns = spec.watchdog or 0
        self.main: tuple[int, int] = (0, 0)  # pid and pidfd inode from MAINPID=
        self.found = found
        self.awaited_until: Ns = 0  # start deadline from EXTEND_TIMEOUT_USEC=
        self.is_up = False  # ready, by any readiness method
        self.is_late = False  # running, but not ready yet
        self.is_ready = False  # has sent READY=1
        self.is_fed = False
        self.fed: Ns = 0
        self.status = self.phase = ""
        self.said: set[str] = set()  # kinds of message that were already logged


class Peers:
    """The daemons that may send notifications, indexed by name, pid and cgroup."""

    def __init__(self, instance: Callable[[], str]) -> None:
        """Create an empty table. `instance` returns the instance ID in cgroup names, or ""."""
        self._instance = instance
        self._peers: dict[str, Peer] = {}
        self._leaves: dict[int | str, Peer] = {}  # by cgroup inode and by cgroup name
        self._mains: dict[int, Peer] | None = None  # by pid; rebuilt when possibly stale
        self._is_fresh = False

    def names(self) -> tuple[str, ...]:
        """Return the names of all registered daemons."""
        return tuple(self._peers)

    def get(self, name: str) -> Peer | None:
        """Return the peer with this daemon name, or None."""
        return self._peers.get(name)

    def add(self, peer: Peer) -> None:
        """Register a peer. Any earlier peer with the same name must have been removed."""
        self._peers[peer.name] = peer
        self._mains = None
        leaf = peer.life.leaf
        if leaf is not None:
            self._leaves |= {leaf.id: peer, leaf.path.rpartition("/")[2]: peer}

    def rename(self, peer: Peer, new: str) -> None:
        """Rename a peer, freeing its old name for the next run."""
        del self._peers[peer.name]
        peer.name = new
        self._peers[new] = peer

    def remove(self, name: str) -> Peer | None:
        """Remove and return a peer, or return None if it is not registered."""
        peer = self._peers.pop(name, None)
        if peer is not None:
            self._mains = None
            self._leaves = {key: each for key, each in self._leaves.items() if each is not peer}
        return peer

    def name_main(self, peer: Peer, pid: int, inode: int) -> None:
        """Set a peer's main process. `inode` is that of its pidfd, or 0 if unknown."""
        peer.main = (pid, inode)
        self._mains = None

    def begin_turn(self) -> None:
        """Mark the pid index as possibly stale at the start of an event loop iteration."""
        self._is_fresh = False

    def find_main(self, pid: int) -> Peer | None:
        """Return the daemon whose main process has this pid, or None."""
        if self._mains is not None:
            peer = self._mains.get(pid)
            if peer is not None or self._is_fresh:
                return peer
        self._is_fresh = True  # rebuild at most once per loop iteration
        self._mains = {peer.life.known_pid: peer for peer in self._peers.values()}
        self._mains |= {peer.main[0]: peer for peer in self._peers.values() if peer.main[0]}
        self._mains.pop(0, None)
        return self._mains.get(pid)

    def find_home(self, pid: int, pidfd: int) -> Peer | None:
        """Return the daemon whose kill domain contains a process, or did when it exited.

        `pidfd` may be -1. The caller keeps ownership.
        """
        info = exit_info(pidfd) if pidfd >= 0 else None
        if info is not None and (peer := self._leaves.get(info.cgroup_id)) is not None:
            return peer
        path = paths.directory_of(procfs.cgroup_of(pid))
        place = paths.find_place(path) if path else None
        if place is not None and place.instance == self._instance():
            leaf = f"{place.daemon}.{place.run}"  # distinguishes overlapping runs
            return self._leaves.get(leaf) or self._peers.get(place.daemon)
        return self._find_kept(pid)

    def _find_kept(self, pid: int) -> Peer | None:
        """Return the daemon whose keeper or main process is an ancestor of `pid`."""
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
                    # Race: the keeper has not reported the main pid yet.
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
    """Return whether a sender is the peer's main process and has not merely reused its pid.

    `pidfd` is -1 if the kernel supplies none. Before Linux 6.9 all pidfds share one inode, so only
    the pid is compared; the pid of an unreaped child cannot be reused.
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
