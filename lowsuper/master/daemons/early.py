"""Adopts the daemons that lowsuper-init started before the master: see csrc/init/early.c.

The master starts such a daemon as usual, but reuses the existing process instead of spawning one.
An exit before that point is handled like any other exit. If the daemon's spawn plan has changed,
the existing process is killed and replaced.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from struct import Struct
from time import monotonic_ns

from lowsuper.core.base.record import Record
from lowsuper.core.base.signals import SIGKILL, SIGTERM
from lowsuper.linux.inherited_fds import set_inheritable
from lowsuper.linux.native import lib
from lowsuper.linux.pidfd import peek_status, send_signal
from lowsuper.process.plan import FdSource
from lowsuper.process.spawn import ChildProcess, pack, wait_readable
lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.master.context import MasterContext
lazy from lowsuper.process.launch import PreparedStart
lazy from lowsuper.process.plan import SpawnPlan

PLAN_PATH = "/etc/lowsuper/init.plan"
"""The early-boot plan, written by `lowsuper boot --plan` and read by lowsuper-init."""

RECORD = Struct("2IQ")  # struct lowsuper_early_record
_HEAD = Struct("2i")  # struct lowsuper_early
_DAEMON = Struct("7i")  # struct lowsuper_early_daemon
MS = 1_000_000  # nanoseconds
STOP_TIMEOUT_MS = 3000  # total time for daemons that are not adopted to exit
NULL_STDIN = FdSource(0, path=b"/dev/null", flags=os.O_RDWR)


class EarlyDaemon(Record):
    """A daemon started by lowsuper-init. It may already have exited."""

    child: ChildProcess
    leaf: str  # path of its cgroup
    leaf_fd: int
    pipe_fds: tuple[int, int]  # the output pipe; -1 if the daemon shares the master's output
    packed: bytes  # the spawn plan that was used


def pack_early(plan: SpawnPlan) -> bytes:
    """Serialize a spawn plan for lowsuper-init, without the master's descriptors."""
    if not plan.has_tty:
        plan = plan.replace(fds=(NULL_STDIN, FdSource(1, 1), FdSource(2, 2)))
    return pack(plan.replace(inherits_oom_score=True))  # the master has not lowered it yet


def read_records(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the kind, value and content of each record in an early-boot plan."""
    offset = 0
    while offset < len(data):
        kind, size, value = RECORD.unpack_from(data, offset)
        offset += RECORD.size
        yield kind, value, data[offset : offset + size]
        offset += -(-size // 8) * 8


class EarlyBootDaemons:
    """Holds the daemons started by lowsuper-init until the master adopts them."""

    _context: MasterContext

    def __init__(self, state_fd: int) -> None:
        """Take over the processes and descriptors listed in `state_fd`, and close that file."""
        state = os.pread(state_fd, os.fstat(state_fd).st_size, 0)
        os.close(state_fd)
        with open(PLAN_PATH, "rb") as file:
            records = tuple(read_records(file.read()))
        path = next(text for kind, _, text in records if kind == lib.LOWSUPER_EARLY_TREE)
        leaves = [text for kind, _, text in records if kind == lib.LOWSUPER_EARLY_LEAF]
        plans = [packed for kind, _, packed in records if kind == lib.LOWSUPER_EARLY_DAEMON]
        parent_fd, base_fd = _HEAD.unpack_from(state)
        self.tree: tuple[str, int, int] = os.fsdecode(path[:-1]), parent_fd, base_fd
        """Path and descriptors of the instance's cgroup, which is locked."""
        self._daemons: dict[str, EarlyDaemon] = {}
        fds = [parent_fd, base_fd]
        for index, pid, *daemon_fds in _DAEMON.iter_unpack(state[_HEAD.size :]):
            pidfd, error_fd, leaf_fd, *pipe_fds = daemon_fds
            leaf = os.fsdecode(leaves[index][:-1])
            self._daemons[leaf.rpartition(".")[0]] = EarlyDaemon(
                ChildProcess(pid, pidfd, error_fd, -1),
                f"{self.tree[0]}/dumb/{leaf}",
                leaf_fd,
                (pipe_fds[0], pipe_fds[1]),
                plans[index],
            )
            fds += [fd for fd in daemon_fds if fd >= 0]
        set_inheritable(fds, inheritable=False)

    def attach(self, context: MasterContext) -> None:
        """Connect to the master, and record the exits of early daemons."""
        self._context = context
        for daemon in self._daemons.values():
            context.children.watch(daemon.child.pid, partial(_save_exit_status, daemon.child))

    def has(self, name: str) -> bool:
        """Return whether a daemon was started early and has not been taken over yet."""
        return name in self._daemons

    def take(self, start: PreparedStart) -> tuple[ChildProcess, LeafCgroup] | None:
        """Transfer an early daemon's process and cgroup to the caller.

        Returns None if there is no such process, or if it was killed because its plan is outdated.

        Raises:
            OSError: The cgroup cannot be guarded. The process is kept for the next attempt.
        """
        daemon = self._daemons.get(start.name)
        if daemon is None:
            return None
        leaf = self._context.domains.adopt_leaf(daemon.leaf, daemon.leaf_fd)
        del self._daemons[start.name]
        self._context.children.forget(daemon.child.pid)
        tee = self._context.logs.tee
        has_pipe = daemon.pipe_fds[0] >= 0
        needs_pipe = tee is not None and tee.has(start.name)
        if daemon.packed == pack_early(start.plan) and needs_pipe == has_pipe:
            if tee is not None and has_pipe:
                tee.replace_pipe(start.name, daemon.pipe_fds)
            return daemon.child, leaf
        self._context.log_line(
            f"{start.name}: early-boot plan is outdated; restarting the "
            "daemon with its current settings"
        )
        _kill(daemon, leaf)
        return None

    def discard(self, name: str) -> None:
        """Terminate a daemon that must not run, if it was started early."""
        daemon = self._daemons.get(name)
        if daemon is not None:
            leaf = self._context.domains.adopt_leaf(daemon.leaf, daemon.leaf_fd)
            del self._daemons[name]
            self._context.children.forget(daemon.child.pid)
            send_signal(daemon.child.pidfd, SIGTERM, group=True)
            wait_readable(daemon.child.pidfd, STOP_TIMEOUT_MS)
            _kill(daemon, leaf)

    def close(self) -> None:
        """Terminate the early daemons that the master has not adopted."""
        for daemon in self._daemons.values():
            send_signal(daemon.child.pidfd, SIGTERM, group=True)
        deadline = monotonic_ns() // MS + STOP_TIMEOUT_MS
        for daemon in self._daemons.values():
            if not wait_readable(daemon.child.pidfd, max(0, deadline - monotonic_ns() // MS)):
                send_signal(daemon.child.pidfd, SIGKILL, group=True)
            _close(daemon)
        self._daemons.clear()


def _save_exit_status(child: ChildProcess) -> None:
    """Save a child's exit status, which is unavailable once the child is reaped."""
    child.status = peek_status(child.pidfd)


def _kill(daemon: EarlyDaemon, leaf: LeafCgroup) -> None:
    leaf.kill()
    wait_readable(daemon.child.pidfd, STOP_TIMEOUT_MS)
    leaf.release()
    _close(daemon)


def _close(daemon: EarlyDaemon) -> None:
    for fd in (daemon.child.pidfd, daemon.child.error_fd, *daemon.pipe_fds):
        if fd >= 0:
            os.close(fd)
