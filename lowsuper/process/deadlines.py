"""Fences: kill deadlines that the guard enforces even if the master hangs or dies.

Each fence belongs to a leaf cgroup and is removed when the leaf is released empty. If the daemon
outlives the master, both the fence and the guard remain.

A dead or unresponsive guard is replaced, and the new guard first receives all fences. If no guard
can be started, every fenced cgroup is killed, so that none runs without its deadline.
"""

from __future__ import annotations

import os
from errno import ECONNRESET, ENOENT, ENOSPC, ETIMEDOUT
from time import monotonic_ns

from lowsuper.core.errors import KernelError
from lowsuper.linux.native import move_high
from lowsuper.process.guard import (
    MOST_DOMAINS,
    PATIENCE_MS,
    GuardAdded,
    GuardExpired,
    GuardFull,
    note_deadline,
)
from lowsuper.process.spawn import Closed, wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.handover import SavedFence, SavedFences
    from lowsuper.core.units import Ns
    from lowsuper.process.guard import Guard


PATIENCE: Ns = PATIENCE_MS * 1_000_000


class FullError(KernelError):
    """The guard cannot accept another kill domain; replacing it would not help."""


class Fence:
    """The kill deadline of one cgroup. Owns `kill_fd`."""

    __slots__ = ("id", "kill_fd", "name", "noted", "survives", "until")

    def __init__(self, number: int, leaf: Leaf, *, survives: bool) -> None:
        """Open the leaf's cgroup.kill file.

        Args:
            number: Identifies the fence in messages to the guard.
            leaf: The cgroup to kill.
            survives: Whether the cgroup may outlive the master until its deadline.

        Raises:
            KernelError: cgroup.kill is missing (before Linux 5.14), or no descriptor is available.
        """
        self.id, self.survives = number, survives
        self.name = leaf.path.rpartition("/")[2]
        self.until: Ns = 0
        self.noted = False
        try:
            fd = os.open("cgroup.kill", os.O_WRONLY | os.O_CLOEXEC, dir_fd=leaf.directory_fd)
        except OSError as error:
            raise KernelError("open", error.errno or 0, f"{leaf.path}/cgroup.kill") from None
        self.kill_fd = move_high(fd)

    def hand_over(self) -> SavedFence:
        """Return the arguments for `resume` after a re-exec."""
        from lowsuper.linux.kept import Kept

        kill_fd = Kept(self.kill_fd)
        return self.id, self.name, int(self.survives), self.until, int(self.noted), kill_fd

    @classmethod
    def resume(  # noqa: PLR0917  # same order as SavedFence
        cls, number: int, name: str, survives: int, until: Ns, noted: int, kill_fd: int
    ) -> Fence:
        """Restore a fence after a re-exec, taking ownership of `kill_fd`."""
        fence = cls.__new__(cls)
        fence.id, fence.name, fence.kill_fd = number, name, kill_fd
        fence.survives, fence.until, fence.noted = bool(survives), until, bool(noted)
        return fence

    def note(self, until: Ns) -> None:
        """Set the deadline; for a surviving cgroup, also publish it to earlier masters' guards."""
        self.until = until
        self.noted = self.survives and note_deadline(self.kill_fd, until)

    def kill(self) -> None:
        """Send SIGKILL to every process in the cgroup."""
        try:
            os.write(self.kill_fd, b"1")
        except OSError:
            return  # ENODEV: the cgroup was removed, so it was empty

    def close(self) -> None:
        """Close cgroup.kill; the guard keeps its own descriptor."""
        os.close(self.kill_fd)


class Fences:
    """Registers a master's kill deadlines with the guard process."""

    __slots__ = ("_asked", "_by_leaf", "_find_guard", "_last", "_replace_guard", "_say")

    def __init__(
        self,
        find_guard: Callable[[], Guard],
        replace_guard: Callable[[], None],
        say: Callable[[str], None],
    ) -> None:
        """Create an empty registry.

        `find_guard` returns the guard, starting one if necessary. `replace_guard` kills the guard,
        starts another and calls `renew_all`. Both raise KernelError if no guard can be started.
        """
        self._find_guard, self._replace_guard, self._say = find_guard, replace_guard, say
        self._by_leaf: dict[int, Fence] = {}
        self._last = 0
        self._asked: Ns = 0  # time of the oldest unacknowledged request

    def __len__(self) -> int:
        """Return the number of fences."""
        return len(self._by_leaf)

    def hand_over(self) -> SavedFences:
        """Return the state for `resume` after a re-exec.

        The guard keeps enforcing the deadlines, so the new master needs the fence IDs to renew
        them.
        """
        return {
            "last": self._last,
            "fences": [(leaf, *made.hand_over()) for leaf, made in self._by_leaf.items()],
        }

    def resume(self, known: SavedFences) -> None:
        """Restore the fences after a re-exec; the guard is still running."""
        self._last = known["last"]
        self._by_leaf = {each[0]: Fence.resume(*each[1:]) for each in known["fences"]}

    def set(self, leaf: Leaf, until: Ns, *, survives: bool) -> None:
        """Schedule a leaf to be killed at `until` (CLOCK_BOOTTIME), or now if that has passed.

        Raises:
            KernelError: The deadline cannot be enforced. An earlier deadline may have been dropped.
        """
        leaf.limited = True
        fence = self._by_leaf.get(leaf.id)
        if fence is not None and fence.survives == survives:
            fence.note(until)
            self._try_twice(lambda: self._renew(fence))
            return
        self.lift(leaf)
        self._last += 1
        made = Fence(self._last, leaf, survives=survives)
        try:
            made.note(until)
            self._try_twice(lambda: self._add(self._find_guard(), made))
        except KernelError:
            made.close()
            raise
        self._by_leaf[leaf.id] = made

    def lift(self, leaf: Leaf) -> None:
        """Remove a leaf's kill deadline, if it has one."""
        fence = self._by_leaf.pop(leaf.id, None)
        if fence is None:
            return
        try:
            fence.note(0)
            self._find_guard().drop(fence.id)
        except KernelError as error:
            self._say(f"{fence.name}: {error}")  # a new guard will not receive this fence
        fence.close()

    def _try_twice(self, act: Callable[[], None]) -> None:
        try:
            act()
        except FullError:
            raise
        except KernelError as error:
            self._say(f"guard request failed: {error}; restarting the guard")
            self._replace_guard()
            act()

    def _renew(self, fence: Fence) -> None:
        """Send a new deadline to the guard. A later renewal checks the acknowledgement."""
        guard = self._find_guard()
        if self._asked and monotonic_ns() - self._asked > PATIENCE:
            self.hear(guard)
            if self._asked:
                raise KernelError("guard", ETIMEDOUT, fence.name)
        guard.renew(
            fence.id, survives=fence.survives, deadline=fence.until, noted=fence.noted, asks=True
        )
        self._asked = self._asked or monotonic_ns()

    def _add(self, guard: Guard, fence: Fence) -> None:
        """Register a fence with the guard and wait for the acknowledgement.

        Raises:
            KernelError: The guard is full, dead or unresponsive.
        """
        guard.add(
            fence.id,
            fence.kill_fd,
            survives=fence.survives,
            deadline=fence.until,
            noted=fence.noted,
            asks=True,
        )
        end = monotonic_ns() + PATIENCE
        while True:
            match guard.receive():
                case GuardAdded(id=number):
                    self._asked = 0
                    if number == fence.id:
                        return
                case GuardFull(id=number) if number == fence.id:
                    advice = (
                        f"the guard is out of descriptors or at its limit of {MOST_DOMAINS} domains"
                    )
                    raise FullError("guard", ENOSPC, fence.name, advice)
                case GuardExpired(id=number):
                    self._expire(number)
                case Closed():
                    raise KernelError("guard", ECONNRESET, fence.name)
                case None:
                    left = (end - monotonic_ns()) // 1_000_000
                    if left <= 0 or not wait_readable(guard.channel_fd, left):
                        raise KernelError("guard", ETIMEDOUT, fence.name)
                case _:
                    pass  # reply to an abandoned request

    def hear(self, guard: Guard) -> bool:
        """Handle the guard's pending messages; return False if its channel is closed."""
        while (message := guard.receive()) is not None:
            match message:
                case GuardAdded():
                    self._asked = 0
                case GuardExpired(id=number):
                    self._expire(number)
                case Closed():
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
                self._say(f"{fence.name}: deadline expired; killed by the guard")
                return

    def renew_all(self, guard: Guard) -> None:
        """Register all fences with a new guard, and kill the cgroups that it does not accept."""
        self._asked = 0
        for leaf_id, fence in tuple(self._by_leaf.items()):
            try:
                self._add(guard, fence)
            except KernelError as error:
                # The fence is already gone if the guard has just reported its expiry.
                if self._by_leaf.pop(leaf_id, None) is not None:
                    self._fall(fence, str(error))

    def fall(self, why: str) -> None:
        """Kill every fenced cgroup because no guard is available."""
        fences, self._by_leaf = self._by_leaf, {}
        for fence in fences.values():
            self._fall(fence, why)

    def _fall(self, fence: Fence, why: str) -> None:
        self._say(f"{fence.name}: cannot enforce deadline: {why}; killing the daemon")
        fence.kill()
        fence.close()

    def close(self) -> None:
        """Close the master's descriptors; the guard keeps enforcing the remaining deadlines."""
        for fence in self._by_leaf.values():
            fence.close()
        self._by_leaf.clear()


def explain_missing(name: str) -> KernelError:
    """Return the error for a daemon whose kill deadline cannot be enforced."""
    advice = "a kill deadline requires cgroup v2 or ns-init = true"
    return KernelError("fence", ENOENT, name, advice)
