"""The table that tells the owner of each child process when it has exited."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from lowsuper.linux.loop import READ
from lowsuper.linux.native import peek_status
lazy from lowsuper.linux.loop import EventLoop


class Children:
    """The exit callback of each child, by PID. The reaper calls `notify` before it reaps one."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self._callbacks: dict[int, Callable[[], None]] = {}
        self._pidfds: dict[int, int] = {}
        self.find_callback = self._callbacks.get

    def __contains__(self, pid: object) -> bool:
        return pid in self._callbacks

    def __iter__(self) -> Iterator[int]:
        return iter(self._callbacks)

    def __len__(self) -> int:
        return len(self._callbacks)

    def watch(self, pid: int, on_exit: Callable[[], None], pidfd: int = -1) -> None:
        """Call `on_exit` once, when the child has exited but has not been reaped.

        With a `pidfd`, which is borrowed until then, the call does not wait for the reaper.
        """
        self._callbacks[pid] = on_exit
        if pidfd >= 0:
            self._pidfds[pid] = pidfd
            self._loop.watch(pidfd, READ, lambda: self._on_readable(pid))

    def _on_readable(self, pid: int) -> None:
        if peek_status(self._pidfds[pid]) is not None:
            self.notify(pid)

    def forget(self, pid: int) -> None:
        """Stop watching a child. An unknown PID is ignored."""
        self._callbacks.pop(pid, None)
        if pid in self._pidfds:
            self._loop.unwatch(self._pidfds.pop(pid))

    def notify(self, pid: int) -> None:
        """Forget a child that has exited, and call its callback."""
        if (callback := self._callbacks.get(pid)) is not None:
            self.forget(pid)
            self._loop.call_guarded(callback)
