"""React to the changes that the members of a network make, however many there are."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from time import process_time_ns

from lowsuper.core.base.units import SECOND
from lowsuper.linux.loop import READ
from lowsuper.linux.native import move_high
from lowsuper.linux.netlink import NETLINK
from lowsuper.linux.primitives import _socket
lazy from lowsuper.linux.loop import EventLoop

_INTERVAL = SECOND // 10  # between reactions, once the burst is used up
_BURST = 50 * _INTERVAL
_REST_FACTOR = 50  # which limits costly reactions to 2% of a CPU
_MAX_READS = 16


def pace(allowed_at: int, now: int, cost: int) -> int:
    """Return the earliest time for the next reaction, after one that took `cost` of CPU time."""
    return max(allowed_at, now - _BURST) + max(_INTERVAL, _REST_FACTOR * cost)


def subscribe(protocol: int, groups: int) -> int:
    """Return a netlink socket of the current namespace for `ChangeWatch`, or raise OSError."""
    kind = _socket.SOCK_RAW | _socket.SOCK_NONBLOCK
    with closing(_socket.socket(NETLINK, kind, protocol)) as sock:
        # One message says enough, so the kernel may as well drop the rest.
        sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_RCVBUF, 1)
        sock.bind((0, groups))
        return move_high(sock.detach())


class ChangeWatch:
    """Calls a function after the notifications on a socket, at a limited rate."""

    def __init__(self, loop: EventLoop, fd: int, react: Callable[[], None], quiet: int = 0) -> None:
        """Take ownership of `fd`. A reaction waits for a time of `quiet` without changes."""
        self._loop = loop
        self._fd = fd
        self._react = react
        self._quiet = quiet
        self._quiet_at = 0
        self._allowed_at = 0
        self._timer = "changes", fd
        loop.watch(fd, READ, self.trigger)

    def trigger(self) -> None:
        """Schedule a reaction, as for a change."""
        self._loop.unwatch(self._fd)
        self._drain()
        now = self._loop.now()
        self._quiet_at = now + self._quiet
        self._loop.set_timer(self._timer, max(now, self._allowed_at), self._on_timer)

    def _on_timer(self) -> None:
        now = self._loop.now()
        if self._drain():
            self._quiet_at = now + self._quiet
        if now < self._quiet_at:
            self._loop.set_timer(self._timer, now + _INTERVAL, self._on_timer)
            return
        self._loop.watch(self._fd, READ, self.trigger)
        started = process_time_ns()
        self._react()
        self._allowed_at = pace(self._allowed_at, now, process_time_ns() - started)

    def _drain(self) -> bool:
        """Discard the pending notifications, and return whether there were any."""
        for count in range(_MAX_READS):
            try:
                os.read(self._fd, 1)
            except BlockingIOError:
                return count > 0
            except OSError:  # ENOBUFS: some were dropped
                continue
        return True

    def close(self) -> None:
        """Stop watching. A reaction may call this."""
        self._loop.cancel_timer(self._timer)
        self._fd = self._loop.close_fd(self._fd)
