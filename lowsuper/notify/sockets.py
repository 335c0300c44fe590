"""Readiness and health probes that connect to a TCP or Unix socket.

If an unrelated process was listening before the daemon started, the probe fails without connecting;
see `notify.address_conflicts`.
"""

from __future__ import annotations

import _socket
import os
from errno import (
    EADDRNOTAVAIL,
    EAFNOSUPPORT,
    EAGAIN,
    ECONNREFUSED,
    ECONNRESET,
    EHOSTUNREACH,
    EINPROGRESS,
    ENETUNREACH,
    EPIPE,
    EPROTOTYPE,
    ETIMEDOUT,
)
from struct import pack

from lowsuper.core.errors import KernelError
from lowsuper.core.units import SECOND
from lowsuper.linux.loop import WRITE
from lowsuper.notify.probes import HELD, LONGEST_PAUSE, NOT_THERE
from lowsuper.notify.rivals import split_target

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.units import Ns
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.loop import Loop
    from lowsuper.notify.http import Requests
    from lowsuper.notify.namespaces import Vantage
    from lowsuper.notify.probes import Prober
    from lowsuper.notify.rivals import Rivals

CONNECT_PATIENCE: Ns = 2 * SECOND
SLACK: Ns = 5 * SECOND  # extra time before the HTTP worker is considered hung
NOBODY = "connection refused"
LONGEST_UNIX = 107  # bytes of a path in sun_path, see unix(7)
EVIDENCE = (ECONNREFUSED, ECONNRESET, EPIPE, ETIMEDOUT, EHOSTUNREACH, ENETUNREACH, *NOT_THERE)
"""Errors of connect(2) that every client would get. Any other error is the master's problem."""
NO_IPV6 = (EAFNOSUPPORT, EADDRNOTAVAIL)


class UnixProbe:
    """A probe that connects to a Unix socket path or an abstract `@NAME`."""

    def __init__(
        self,
        prober: Prober,
        watcher: Watcher,
        vantage: Vantage,
        path: str,
        title: str,
        *,
        rivals: Rivals | None,
    ) -> None:
        """Start probing; results are reported to `prober`."""
        self._prober, self._watcher, self._vantage = prober, watcher, vantage
        self._rivals, self._path, self._title = rivals, path, title
        self._number = 0 if path.startswith("@") else watcher.expect(path, self._on_change)
        self._begin()

    def _on_change(self) -> None:
        self._prober.hurry()
        self._begin()

    def _begin(self) -> None:
        if not self._prober.is_closed:
            self._prober.cancel()
            self._prober.attempt(self._try, self._begin)

    def _try(self) -> None:
        holder = "" if self._rivals is None else self._rivals.find_unix(self._path)
        if wait_for_rival(self._prober, holder, self._title, self._begin):
            return
        errno = 0
        for kind in (_socket.SOCK_STREAM, _socket.SOCK_DGRAM, _socket.SOCK_SEQPACKET):
            errno = self._connect(kind)
            if errno != EPROTOTYPE:
                break
        if errno in (0, EAGAIN):  # EAGAIN: listening, but the backlog is full
            self._prober.succeed()
        elif errno in NOT_THERE and self._number:
            self._prober.find(f"{self._title} does not exist")
        else:
            # listen(2) causes no inotify event, so poll.
            self._fail(describe_failure(errno, self._title))

    def _fail(self, why: str) -> None:
        self._prober.find(f"{self._title}: {why}")
        self._prober.retry(self._begin)

    def _connect(self, kind: int) -> int:
        sock = self._vantage.open_socket(_socket.AF_UNIX, kind)
        try:
            if self._path.startswith("@"):
                return sock.connect_ex(b"\0" + os.fsencode(self._path[1:]))
            if len(os.fsencode(self._path)) <= LONGEST_UNIX:
                return sock.connect_ex(self._path)
            try:
                path_fd = os.open(self._path, os.O_PATH | os.O_CLOEXEC)
            except (FileNotFoundError, NotADirectoryError):
                return NOT_THERE[0]
            try:
                return sock.connect_ex(f"/proc/self/fd/{path_fd}")
            finally:
                os.close(path_fd)
        finally:
            sock.close()

    def close(self) -> None:
        """Stop watching the socket path."""
        if self._number:
            self._watcher.remove(self._number)


class TcpProbe:
    """A probe that connects to a TCP port and optionally sends an HTTP request."""

    def __init__(
        self,
        prober: Prober,
        loop: Loop,
        vantage: Vantage,
        target: str,
        *,
        rivals: Rivals | None,
        requests: Requests | None = None,
    ) -> None:
        """Start probing; results are reported to `prober`.

        `target` is HOST:PORT, or //HOST:PORT/PATH if `http_worker` is given. If `conflicts` is
        None, any listener is accepted.
        """
        self._prober, self._loop, self._vantage = prober, loop, vantage
        self._rivals, self._target, self._requests = rivals, target, requests
        self._title = target if requests is None else f"http:{target}"
        self._request = 0
        self._findings: list[str] = []  # failures at the addresses tried so far
        self._addresses = split_target(target)
        self._next = 0
        self._socket: _socket.socket | None = None
        self._begin()

    def _begin(self) -> None:
        self._prober.attempt(lambda: self._step(self._try), self._begin)

    def _step(self, call: Callable[[], None]) -> None:
        try:
            call()
        except OSError as error:
            self._drop()
            is_optional = len(self._addresses) > 1 and ":" in self._addresses[self._next][0]
            if is_optional and error.errno in NO_IPV6:
                self._fail(NOBODY)  # "localhost" on a host without IPv6
                return
            self._next, self._findings = 0, []
            raise

    def _try(self) -> None:
        host, port = address = self._addresses[self._next]
        title = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        holder = "" if self._rivals is None else self._rivals.find_tcp(host, port)
        if wait_for_rival(self._prober, holder, title, self._begin):
            return
        family = _socket.AF_INET6 if ":" in host else _socket.AF_INET
        sock = self._socket = self._vantage.open_socket(family, _socket.SOCK_STREAM)
        errno = sock.connect_ex(address)
        if errno != EINPROGRESS:
            self._judge(errno)
            return
        self._loop.watch(sock.fileno(), WRITE, self._on_outcome)
        self._prober.wait(CONNECT_PATIENCE, lambda: self._fail("connection timed out"))

    def _on_outcome(self) -> None:
        sock = self._socket
        if sock is not None:

            def judge() -> None:
                self._judge(sock.getsockopt(_socket.SOL_SOCKET, _socket.SO_ERROR))

            self._prober.attempt(lambda: self._step(judge), self._begin)

    def _judge(self, errno: int) -> None:
        sock = self._socket
        if errno == 0 and sock is not None and sock.getsockname()[1] == self._addresses[0][1]:
            # A socket can connect to itself if the target is an unused port in ip_local_port_range.
            # Resetting it frees the port immediately. getpeername(2) is not used, because a real
            # server may already have reset the connection.
            sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_LINGER, pack("ii", 1, 0))
            errno = ECONNREFUSED
        if errno == 0 and sock is not None and self._requests is not None:
            self._ask(sock, self._requests)
        elif errno in (0, ECONNRESET) and self._requests is None:  # accepted, then reset
            self._drop()
            self._prober.succeed()
        else:
            self._fail(describe_failure(errno, self._title))

    def _ask(self, sock: _socket.socket, requests: Requests) -> None:
        """Pass the established connection to the HTTP worker."""
        address, _, path = self._target.removeprefix("//").partition("/")
        patience = self._prober.patience
        self._request = requests.ask(sock.fileno(), address, f"/{path}", patience, self._on_answer)
        self._drop()
        self._prober.wait(patience + SLACK, requests.renew)

    def _on_answer(self, finding: str | None) -> None:
        self._request = 0
        if finding is None:
            self._prober.unknown("the HTTP worker exited", self._begin)
        elif finding:
            self._fail(finding)
        else:
            self._prober.succeed()

    def _fail(self, why: str) -> None:
        self._drop()
        self._findings.append(why)
        self._next = (self._next + 1) % len(self._addresses)
        if self._next:
            self._begin()
            return
        found, self._findings = self._findings, []
        telling = [each for each in found if each != NOBODY] or found
        self._prober.find(f"{self._title}: {telling[0]}")
        self._prober.retry(self._begin)

    def _drop(self) -> None:
        if self._socket is not None:
            self._loop.unwatch(self._socket.fileno())
            self._socket.close()
            self._socket = None

    def close(self) -> None:
        """Cancel the pending connection or HTTP request."""
        if self._request and self._requests is not None:
            self._requests.forget(self._request)
        self._drop()


def describe_failure(errno: int, address: str) -> str:
    """Describe what a failed connect(2) shows about the daemon.

    Raises:
        KernelError: the error is not evidence about the daemon.
    """
    if errno not in EVIDENCE:
        raise KernelError("connect", errno, address)
    return NOBODY if errno == ECONNREFUSED else os.strerror(errno)


def wait_for_rival(
    prober: Prober, holder: str | None, title: str, again: Callable[[], None]
) -> bool:
    """Report an address conflict and schedule a retry; return False if there is none.

    `holder` describes the other process. It is "" without a conflict and None while the scan is
    incomplete.
    """
    if holder == "":
        return False
    if holder is None:
        prober.wait(0, again)
    else:
        prober.find(f"{title}{HELD}{holder}")
        prober.wait(LONGEST_PAUSE, again)
    return True
