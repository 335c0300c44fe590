"""Fences: kill deadlines that the guard enforces even if the master hangs or dies.

Each fence belongs to a leaf cgroup and is removed when the leaf is released empty. If the daemon
outlives the master, both the fence and the guard remain.

A dead or unresponsive guard is replaced, and the new guard first receives all fences. If no guard
can be started, every fenced cgroup is killed, so that none runs without its deadline.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from errno import ECONNRESET, ENOENT, ENOSPC, ETIMEDOUT
from time import monotonic_ns

from lowsuper.core.base.errors import KernelError
from lowsuper.linux.files import kernel_errors
from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.linux.native import move_high
from lowsuper.process.guard import (
    MAX_DOMAINS,
    TIMEOUT_MS,
    GuardAdded,
    GuardFull,
    KillDeadlineExpired,
    publish_deadline,
)
from lowsuper.process.spawn import ChannelClosed, wait_readable
lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.saved_state import SavedFence, SavedFences
lazy from lowsuper.process.guard import GuardProcess

TIMEOUT: Ns = TIMEOUT_MS * 1_000_000


class GuardFullError(KernelError):
    """The guard cannot accept another kill domain; replacing it would not help."""


class CgroupKillDeadline:
    """The kill deadline of one cgroup. Owns `kill_fd`."""

    __slots__ = ("id", "kill_fd", "name", "published", "survives", "until")

    def __init__(self, number: int, leaf: LeafCgroup, *, survives: bool) -> None:
        """Open the leaf's cgroup.kill file.

        Args:
            number: Identifies the fence in messages to the guard.
            leaf: The cgroup to kill.
            survives: Whether the cgroup may outlive the master until its deadline.

        Raises:
            KernelError: cgroup.kill is missing (before Linux 5.14), or no descriptor is available.
        """
        self.id = number
        self.survives = survives
        self.name = leaf.name
        self.until: Ns = 0
        self.published = False
        with kernel_errors("open", f"{leaf.path}/cgroup.kill"):
            fd = os.open("cgroup.kill", os.O_WRONLY | os.O_CLOEXEC, dir_fd=leaf.directory_fd)
        self.kill_fd = move_high(fd)

    def save_state(self) -> SavedFence:
        """Return the arguments for `resume` after a re-exec."""
        kill_fd = InheritedFd(self.kill_fd)
        return self.id, self.name, int(self.survives), self.until, int(self.published), kill_fd

    @classmethod
    def resume(  # noqa: PLR0917  # same order as SavedFence
        cls, number: int, name: str, survives: int, until: Ns, published: int, kill_fd: int
    ) -> CgroupKillDeadline:
        """Restore a fence after a re-exec, taking ownership of `kill_fd`."""
        fence = cls.__new__(cls)
        fence.id = number
        fence.name = name
        fence.kill_fd = kill_fd
        fence.survives, fence.until, fence.published = bool(survives), until, bool(published)
        return fence

    def set_deadline(self, until: Ns) -> None:
        """Set the deadline; for a surviving cgroup, also publish it to earlier masters' guards."""
        self.until = until
        self.published = self.survives and publish_deadline(self.kill_fd, until)

    def kill(self) -> None:
        """Send SIGKILL to every process in the cgroup."""
        with suppress(OSError):  # ENODEV: the cgroup was removed, so it was empty
            os.write(self.kill_fd, b"1")

    def close(self) -> None:
        """Close cgroup.kill; the guard keeps its own descriptor."""
        os.close(self.kill_fd)


class FenceRegistry:
    """Registers a master's kill deadlines with the guard process."""

    def __init__(
        self,
        find_guard: Callable[[], GuardProcess],
        replace_guard: Callable[[], None],
        log_line: Callable[[str], None],
    ) -> None:
        """Create an empty registry.

        `find_guard` returns the guard, starting one if necessary. `replace_guard` kills the guard,
        starts another and calls `renew_all`. Both raise KernelError if no guard can be started.
        """
        self._find_guard = find_guard
        self._replace_guard = replace_guard
        self._log_line = log_line
        self._by_leaf: dict[int, CgroupKillDeadline] = {}
        self._last_id = 0
        self._requested_at: Ns = 0  # time of the oldest unacknowledged request

    def __len__(self) -> int:
        """Return the number of fences."""
        return len(self._by_leaf)

    def save_state(self) -> SavedFences:
        """Return the state for `resume` after a re-exec.

        The guard keeps enforcing the deadlines, so the new master needs the fence IDs to renew
        them.
        """
        return {
            "last": self._last_id,
            "fences": [(leaf, *fence.save_state()) for leaf, fence in self._by_leaf.items()],
        }

    def resume(self, saved: SavedFences) -> None:
        """Restore the fences after a re-exec; the guard is still running."""
        self._last_id = saved["last"]
        self._by_leaf = {each[0]: CgroupKillDeadline.resume(*each[1:]) for each in saved["fences"]}

    def set(self, leaf: LeafCgroup, until: Ns, *, survives: bool) -> None:
        """Schedule a leaf to be killed at `until` (CLOCK_BOOTTIME), or now if that has passed.

        Raises:
            KernelError: The deadline cannot be enforced. An earlier deadline may have been dropped.
        """
        leaf.limited = True
        fence = self._by_leaf.get(leaf.id)
        if fence is not None and fence.survives == survives:
            fence.set_deadline(until)
            self._retry_with_new_guard(lambda: self._renew(fence))
            return
        self.remove(leaf)
        self._last_id += 1
        new_fence = CgroupKillDeadline(self._last_id, leaf, survives=survives)
        try:
            new_fence.set_deadline(until)
            self._retry_with_new_guard(lambda: self._add(self._find_guard(), new_fence))
        except KernelError:
            new_fence.close()
            raise
        self._by_leaf[leaf.id] = new_fence

    def remove(self, leaf: LeafCgroup) -> None:
        """Remove a leaf's kill deadline, if it has one."""
        fence = self._by_leaf.pop(leaf.id, None)
        if fence is None:
            return
        try:
            fence.set_deadline(0)
            self._find_guard().drop(fence.id)
        except KernelError as error:
            self._log_line(f"{fence.name}: {error}")  # a new guard will not receive this fence
        fence.close()

    def _retry_with_new_guard(self, request: Callable[[], None]) -> None:
        try:
            request()
        except GuardFullError:
            raise
        except KernelError as error:
            self._log_line(f"a request to the guard process failed: {error}; restarting the guard")
            self._replace_guard()
            request()

    def _renew(self, fence: CgroupKillDeadline) -> None:
        """Send a new deadline to the guard. A later renewal checks the acknowledgement."""
        guard = self._find_guard()
        if self._requested_at and monotonic_ns() - self._requested_at > TIMEOUT:
            self.read_replies(guard)
            if self._requested_at:
                raise KernelError("guard", ETIMEDOUT, fence.name)
        guard.renew(
            fence.id,
            survives=fence.survives,
            deadline=fence.until,
            published=fence.published,
            acknowledge=True,
        )
        self._requested_at = self._requested_at or monotonic_ns()

    def _add(self, guard: GuardProcess, fence: CgroupKillDeadline) -> None:
        """Register a fence with the guard and wait for the acknowledgement.

        Raises:
            KernelError: The guard is full, dead or unresponsive.
        """
        guard.add(
            fence.id,
            fence.kill_fd,
            survives=fence.survives,
            deadline=fence.until,
            published=fence.published,
            acknowledge=True,
        )
        deadline = monotonic_ns() + TIMEOUT
        while True:
            match guard.receive():
                case GuardAdded(id=number):
                    self._requested_at = 0
                    if number == fence.id:
                        return
                case GuardFull(id=number) if number == fence.id:
                    advice = (
                        "the guard process has run out of file descriptors or reached its "
                        f"limit of {MAX_DOMAINS} kill domains"
                    )
                    raise GuardFullError("guard", ENOSPC, fence.name, advice)
                case KillDeadlineExpired(id=number):
                    self._expire(number)
                case ChannelClosed():
                    raise KernelError("guard", ECONNRESET, fence.name)
                case None:
                    remaining_ms = (deadline - monotonic_ns()) // 1_000_000
                    if remaining_ms <= 0 or not wait_readable(guard.channel_fd, remaining_ms):
                        raise KernelError("guard", ETIMEDOUT, fence.name)
                case _:
                    pass  # reply to an abandoned request

    def read_replies(self, guard: GuardProcess) -> bool:
        """Handle the guard's pending messages; return False if its channel is closed."""
        while (message := guard.receive()) is not None:
            match message:
                case GuardAdded():
                    self._requested_at = 0
                case KillDeadlineExpired(id=number):
                    self._expire(number)
                case ChannelClosed():
                    return False
                case _:
                    pass
        return True

    def _expire(self, number: int) -> None:
        """Remove a fence whose cgroup the guard has killed."""
        for leaf_id, fence in self._by_leaf.items():
            if fence.id == number:
                del self._by_leaf[leaf_id]
                fence.close()
                self._log_line(
                    f"{fence.name}: deadline expired; the daemon was killed by the guard process"
                )
                return

    def renew_all(self, guard: GuardProcess) -> None:
        """Register all fences with a new guard, and kill the cgroups that it does not accept."""
        self._requested_at = 0
        for leaf_id, fence in tuple(self._by_leaf.items()):
            try:
                self._add(guard, fence)
            except KernelError as error:
                # The fence is already gone if the guard has just reported its expiry.
                if self._by_leaf.pop(leaf_id, None) is not None:
                    self._kill(fence, str(error))

    def kill_all(self, reason: str) -> None:
        """Kill every fenced cgroup because no guard is available."""
        fences = self._by_leaf
        self._by_leaf = {}
        for fence in fences.values():
            self._kill(fence, reason)

    def _kill(self, fence: CgroupKillDeadline, reason: str) -> None:
        self._log_line(f"{fence.name}: cannot enforce deadline: {reason}; killing the daemon")
        fence.kill()
        fence.close()

    def close(self) -> None:
        """Close the master's descriptors; the guard keeps enforcing the remaining deadlines."""
        for fence in self._by_leaf.values():
            fence.close()
        self._by_leaf.clear()


def fence_unsupported_error(name: str) -> KernelError:
    """Return the error for a daemon whose kill deadline cannot be enforced."""
    advice = "a kill deadline requires cgroup v2 or ns-init = true"
    return KernelError("fence", ENOENT, name, advice)
