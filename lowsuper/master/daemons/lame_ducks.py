"""Find out whether the old processes of a daemon still accept connections while they stop.

Such a process, a lame duck, may answer the final check of a trial; see `deploy.trials`. One that
has closed the socket cannot. But a worker that finishes a long request often keeps the socket open
without accepting, so the master connects a few times, and checks who gets the connections.

Without `listen` or the right to trace the process, or if the socket has a backlog or
TCP_DEFER_ACCEPT, the master cannot tell, and waits up to 30 seconds.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable
from contextlib import closing
from select import POLLIN

from lowsuper.core.base.units import SECOND
from lowsuper.linux import discard, sockdiag
from lowsuper.linux.holders import link_target
from lowsuper.linux.native import poll_fd
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, NetlinkClient
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.linux.listener import Listener
lazy from lowsuper.linux.loop import EventLoop

ROUNDS = 3  # the new process may win the race for one connection
ROUND_TIME = SECOND // 5
MAX_BLIND_TIME = 30 * SECOND  # after which processes that cannot be examined count as gone


class LameDuckTest:
    """Examines the old processes on the sockets of one new run."""

    def __init__(
        self,
        loop: EventLoop,
        list_pids: Callable[[], Iterable[int]],
        list_listeners: Callable[[], Iterable[Listener]],
        *,
        needs_response: bool,
    ) -> None:
        """`needs_response` says that a probe cannot succeed unless some process accepts it."""
        self._needs_response = needs_response
        self._loop = loop
        self._list_pids = list_pids
        self._list_listeners = list_listeners
        self._blind_until: Ns = loop.now() + MAX_BLIND_TIME
        self._rounds = 0  # in a row, in which no old process has accepted
        self._sockets: set[str] = set()  # of the old processes, when the round began
        self._clients: list[socket.SocketType] = []  # the connections of the round in progress

    def may_have_answered(self) -> bool:
        """Return whether an old process may have answered the latest probe. If so, test again.

        Only a test that ended before the probe counts, since the process may just have left.
        """
        if self._rounds >= ROUNDS:
            return False
        if not self._clients:
            self._rounds = 0
            self._take_step(self._begin_round)
        return True

    def close(self) -> None:
        """End the round in progress, if any."""
        self._loop.cancel_timer(self._timer_key)
        while self._clients:
            discard.close_connection(self._clients.pop())

    @property
    def _timer_key(self) -> tuple[str, str]:
        return "lame duck", str(id(self))

    def _take_step(self, step: Callable[[], None]) -> None:
        try:
            step()
        except OSError:  # as without CAP_SYS_PTRACE
            self._judge_by_time()

    def _judge_by_time(self) -> None:
        """Do without a test: assume that the old processes accept for MAX_BLIND_TIME."""
        self.close()
        self._rounds = ROUNDS if self._loop.now() >= self._blind_until else 0

    def _begin_round(self) -> None:
        self._sockets = _list_sockets(self._list_pids())
        held = self._list_held()
        if not held:
            self._rounds = ROUNDS
            return
        if any(map(_defers_accept, held)):
            self._judge_by_time()
            return
        for listener in held:
            self._clients.append(listener.connect())
        at = self._loop.now() + ROUND_TIME
        self._loop.set_timer(self._timer_key, at, lambda: self._take_step(self._end_round))

    def _end_round(self) -> None:
        # The order matters: a connection that has left the queue is among the sockets.
        held = self._list_held()
        is_queued = any(poll_fd(each.fd, POLLIN, 0) for each in held)
        new = _list_sockets(self._list_pids()) - self._sockets
        # A long request may also open sockets, as to a database.
        has_accepted = bool(new) and not new.isdisjoint(_list_connections(held))
        self.close()
        # If all processes are busy, an old one may be the next to accept.
        is_in_doubt = is_queued and self._needs_response and self._loop.now() < self._blind_until
        if has_accepted or is_in_doubt:
            return  # the next probe begins another test
        self._rounds += 1
        if self._rounds < ROUNDS:
            self._begin_round()

    def _list_held(self) -> list[Listener]:
        """Return the listening sockets that the old processes had when the round began."""
        listeners = self._list_listeners()
        return [x for x in listeners if link_target(os.fstat(x.fd).st_ino) in self._sockets]


def _defers_accept(listener: Listener) -> bool:
    """Return whether the kernel withholds a connection from all processes until it has data."""
    if listener.socket.family == socket.AF_UNIX:
        return False
    return bool(listener.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT))


def _list_connections(listeners: Iterable[Listener]) -> set[str]:
    """Return the connections to these sockets as /proc names them, or raise OSError."""
    inodes: set[int] = set()
    with closing(NetlinkClient(socket.socket(NETLINK, socket.SOCK_RAW, SOCK_DIAG))) as netlink:
        for each in listeners:
            inodes.update(sockdiag.list_connections(netlink, each.socket, each.file))
    return set(map(link_target, inodes))


def _list_sockets(pids: Iterable[int]) -> set[str]:
    """Return the sockets of these processes as /proc names them, or raise OSError."""
    os.stat("/proc/self/fd")  # without /proc, every process would seem to have exited
    targets = set()
    for pid in pids:
        try:
            descriptors = os.listdir(f"/proc/{pid}/fd")
        except FileNotFoundError, ProcessLookupError:
            continue
        for fd in descriptors:
            try:
                targets.add(os.readlink(f"/proc/{pid}/fd/{fd}"))
            except FileNotFoundError, ProcessLookupError:
                continue
    return {each for each in targets if each.startswith("socket:")}
