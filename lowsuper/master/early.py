"""Daemons that were started at a boot before there was a master: see csrc/init/early.c.

Each waits here for its start, which is an ordinary one, but that the process is there already. So
all that becomes of it, also before that, is the master's business as ever. One that would be
started with something else now makes room for that.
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
"""What lowsuper-init reads; `lowsuper boot --plan` writes it."""

RECORD = Struct("2IQ")  # struct lowsuper_early_record
_HEAD = Struct("2i")  # struct lowsuper_early
_DAEMON = Struct("7i")  # struct lowsuper_early_daemon
MS = 1_000_000  # nanoseconds
PATIENCE_MS = 3000  # for the end of those that no master takes, all together
NULL = FdSource(0, path=b"/dev/null", flags=os.O_RDWR)


class Begun(Record):
    """A daemon that was started, and may have ended."""

    child: Child
    leaf: str  # path of its cgroup
    leaf_fd: int
    ends: tuple[int, int]  # of the pipe that is its output; -1: it has the master's
    packed: bytes  # what it was started with


def pack_early(plan: SpawnPlan) -> bytes:
    """Return a plan as lowsuper-init can use it, which has none of the master's descriptors."""
    if not plan.has_tty:
        plan = plan.replace(fds=(NULL, FdSource(1, 1), FdSource(2, 2)))
    return pack(plan)


def read_records(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield kind, value and content of each record of a plan."""
    at = 0
    while at < len(data):
        kind, size, value = RECORD.unpack_from(data, at)
        at += RECORD.size
        yield kind, value, data[at : at + size]
        at += -(-size // 8) * 8


class Early:
    """Has those of one boot until the master starts them."""

    _domains: Domains
    _logs: Logs
    _children: dict[int, Callable[[], None]]
    _say: Callable[[str], None]

    def __init__(self, state_fd: int) -> None:
        """Take over what lowsuper-init has left in this process.

        Args:
            state_fd: a file that says what; it is closed.
        """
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
        """Get to know the master that will start them.

        Args:
            domains: has their cgroups.
            logs: has their output.
            children: what is called when a child has ended, by its pid.
            say: tells the operator a line.
        """
        self._domains, self._logs, self._children, self._say = domains, logs, children, say
        for begun in self._begun.values():
            children[begun.child.pid] = lambda child=begun.child: _note_end(child)  # type: ignore[misc]

    def take(self, start: Start) -> tuple[Child, Leaf] | None:
        """Return the process of a daemon that is to be started, and its leaf, the caller's.

        None if there is none, or none any more.

        Raises:
            OSError: nobody can guard it; it stays for the next try.
        """
        begun = self._begun.get(start.name)
        if begun is None:
            return None
        leaf = self._domains.take_leaf(begun.leaf, begun.leaf_fd)
        del self._begun[start.name]
        self._children.pop(begun.child.pid, None)  # it may be reaped
        tee, has_pipe = self._logs.tee, begun.ends[0] >= 0
        has_own = tee is not None and tee.has(start.name)
        if begun.packed == pack_early(start.plan) and has_own == has_pipe:
            if tee is not None and has_pipe:
                tee.use_pipe(start.name, begun.ends)
            return begun.child, leaf
        self._say(f"{start.name} was started early with what is out of date: it starts again")
        leaf.kill()
        wait_readable(begun.child.pidfd, PATIENCE_MS)
        leaf.release()
        _close(begun)
        return None

    def close(self) -> None:
        """End those that were not taken, as there is no master for them."""
        for begun in self._begun.values():
            send_signal(begun.child.pidfd, SIGTERM, group=True)
        end = monotonic_ns() // MS + PATIENCE_MS
        for begun in self._begun.values():
            if not wait_readable(begun.child.pidfd, max(0, end - monotonic_ns() // MS)):
                send_signal(begun.child.pidfd, SIGKILL, group=True)
            _close(begun)
        self._begun.clear()


def _note_end(child: Child) -> None:
    """Keep how it has ended: nobody can ask once it is reaped."""
    child.status = peek_status(child.pidfd)


def _close(begun: Begun) -> None:
    for fd in (begun.child.pidfd, begun.child.error_fd, *begun.ends):
        if fd >= 0:
            os.close(fd)
