"""Adopts the daemons that lowsuper-init started before the master: see csrc/init/early.c.

The master starts such a daemon as usual, but reuses the existing process instead of spawning one.
An exit before that point is handled like any other exit. If the daemon's spawn plan has changed,
the existing process is killed and replaced.
"""

from __future__ import annotations

import os
from struct import Struct
from time import monotonic_ns

from lowsuper.core.record import Record
from lowsuper.core.units import SIGKILL, SIGTERM
from lowsuper.linux.kept import let_survive
from lowsuper.linux.native import lib
from lowsuper.linux.pidfd import peek_status, send_signal
from lowsuper.process.plan import FdSource
from lowsuper.process.spawn import Child, pack, wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.master.logs import Logs
    from lowsuper.process.killdomain import Domains
    from lowsuper.process.launch import Start
    from lowsuper.process.plan import SpawnPlan

PLAN = "/etc/lowsuper/init.plan"
"""The early-boot plan, written by `lowsuper boot --plan` and read by lowsuper-init."""

RECORD = Struct("2IQ")  # struct lowsuper_early_record
_HEAD = Struct("2i")  # struct lowsuper_early
_DAEMON = Struct("7i")  # struct lowsuper_early_daemon
MS = 1_000_000  # nanoseconds
PATIENCE_MS = 3000  # total time for daemons that are not adopted to exit
NULL = FdSource(0, path=b"/dev/null", flags=os.O_RDWR)


class Begun(Record):
    """A daemon started by lowsuper-init. It may already have exited."""

    child: Child
    leaf: str  # path of its cgroup
    leaf_fd: int
    ends: tuple[int, int]  # the output pipe; -1 if the daemon shares the master's output
    packed: bytes  # the spawn plan that was used


def pack_early(plan: SpawnPlan) -> bytes:
    """Serialize a spawn plan for lowsuper-init, without the master's descriptors."""
    if not plan.has_tty:
        plan = plan.replace(fds=(NULL, FdSource(1, 1), FdSource(2, 2)))
    return pack(plan)


def read_records(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the kind, value and content of each record in an early-boot plan."""
    at = 0
    while at < len(data):
        kind, size, value = RECORD.unpack_from(data, at)
        at += RECORD.size
        yield kind, value, data[at : at + size]
        at += -(-size // 8) * 8


class Early:
    """Holds the daemons started by lowsuper-init until the master adopts them."""

    _domains: Domains
    _logs: Logs
    _children: dict[int, Callable[[], None]]
    _say: Callable[[str], None]

    def __init__(self, state_fd: int) -> None:
        """Take over the processes and descriptors listed in `state_fd`, and close that file."""
        state = os.pread(state_fd, os.fstat(state_fd).st_size, 0)
        os.close(state_fd)
        with open(PLAN, "rb") as file:
            records = tuple(read_records(file.read()))
        path = next(text for kind, _, text in records if kind == lib.LOWSUPER_EARLY_TREE)
        leaves = [text for kind, _, text in records if kind == lib.LOWSUPER_EARLY_LEAF]
        plans = [packed for kind, _, packed in records if kind == lib.LOWSUPER_EARLY_DAEMON]
        parent_fd, base_fd = _HEAD.unpack_from(state)
        self.tree: tuple[str, int, int] = os.fsdecode(path[:-1]), parent_fd, base_fd
        """Path and descriptors of the instance's cgroup, which is locked."""
        self._begun: dict[str, Begun] = {}
        fds = [parent_fd, base_fd]
        for place, pid, *own in _DAEMON.iter_unpack(state[_HEAD.size :]):
            pidfd, error_fd, leaf_fd, *ends = own
            leaf = os.fsdecode(leaves[place][:-1])
            self._begun[leaf.rpartition(".")[0]] = Begun(
                Child(pid, pidfd, error_fd, -1),
                f"{self.tree[0]}/dumb/{leaf}",
                leaf_fd,
                (ends[0], ends[1]),
                plans[place],
            )
            fds += [fd for fd in own if fd >= 0]
        let_survive(fds, survive=False)

    def join(
        self,
        domains: Domains,
        logs: Logs,
        children: dict[int, Callable[[], None]],
        say: Callable[[str], None],
    ) -> None:
        """Connect to the master's components, and record the exits of early daemons."""
        self._domains, self._logs, self._children, self._say = domains, logs, children, say
        for begun in self._begun.values():
            children[begun.child.pid] = lambda child=begun.child: _note_end(child)  # type: ignore[misc]

    def take(self, start: Start) -> tuple[Child, Leaf] | None:
        """Transfer an early daemon's process and cgroup to the caller.

        Returns None if there is no such process, or if it was killed because its plan is outdated.

        Raises:
            OSError: The cgroup cannot be guarded. The process is kept for the next attempt.
        """
        begun = self._begun.get(start.name)
        if begun is None:
            return None
        leaf = self._domains.take_leaf(begun.leaf, begun.leaf_fd)
        del self._begun[start.name]
        self._children.pop(begun.child.pid, None)  # absent if the child was already reaped
        tee, has_pipe = self._logs.tee, begun.ends[0] >= 0
        has_own = tee is not None and tee.has(start.name)
        if begun.packed == pack_early(start.plan) and has_own == has_pipe:
            if tee is not None and has_pipe:
                tee.use_pipe(start.name, begun.ends)
            return begun.child, leaf
        self._say(f"{start.name}: early-boot plan is outdated; restarting")
        leaf.kill()
        wait_readable(begun.child.pidfd, PATIENCE_MS)
        leaf.release()
        _close(begun)
        return None

    def close(self) -> None:
        """Terminate the early daemons that the master has not adopted."""
        for begun in self._begun.values():
            send_signal(begun.child.pidfd, SIGTERM, group=True)
        end = monotonic_ns() // MS + PATIENCE_MS
        for begun in self._begun.values():
            if not wait_readable(begun.child.pidfd, max(0, end - monotonic_ns() // MS)):
                send_signal(begun.child.pidfd, SIGKILL, group=True)
            _close(begun)
        self._begun.clear()


def _note_end(child: Child) -> None:
    """Save a child's exit status, which is unavailable once the child is reaped."""
    child.status = peek_status(child.pidfd)


def _close(begun: Begun) -> None:
    for fd in (begun.child.pidfd, begun.child.error_fd, *begun.ends):
        if fd >= 0:
            os.close(fd)
