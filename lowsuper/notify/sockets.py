"""Readiness by a socket: somebody who counts listens at it.

What listens there since before the daemon was started, and is not the daemon's, does not count:
`notify.rivals` tells, and then nobody connects to it.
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
SLACK: Ns = 5 * SECOND  # that those who ask a server may be late
NOBODY = "nobody listens"
LONGEST_UNIX = 107  # bytes of a path in sun_path, see unix(7)
EVIDENCE = (ECONNREFUSED, ECONNRESET, EPIPE, ETIMEDOUT, EHOSTUNREACH, ENETUNREACH, *NOT_THERE)
"""Errors of connect(2) that every client would get. Any other error is the master's problem."""
NO_IPV6 = (EAFNOSUPPORT, EADDRNOTAVAIL)


class UnixProbe:
    """Somebody listens at a socket with a path, or with an abstract name: `@NAME`."""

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
        """Begin to look; the prober is told what is found."""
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
        if errno in (0, EAGAIN):  # EAGAIN: more than it can take wait already
            self._prober.succeed()
        elif errno in NOT_THERE and self._number:
            self._prober.find(f"{self._title} is not there")
        else:
            # No event tells when a socket that is there is listened to.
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
        """Look no more."""
        if self._number:
            self._watcher.remove(self._number)


class TcpProbe:
    """Somebody listens at a port."""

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
        """Begin to look; the prober is told what is found.

        Args:
            prober: to tell.
            loop: to wait with.
            vantage: from where it is looked.
            target: HOST:PORT, or with `requests` //HOST:PORT/PATH.
            rivals: who else may have the port; None: that does not matter.
            requests: asks who listens there by HTTP; None: that somebody listens is enough.
        """
        self._prober, self._loop, self._vantage = prober, loop, vantage
        self._rivals, self._target, self._requests = rivals, target, requests
        self._title = target if requests is None else f"http:{target}"
        self._request = 0
        self._findings: list[str] = []  # at the addresses before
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
        self._prober.wait(CONNECT_PATIENCE, lambda: self._fail("does not answer"))

    def _on_outcome(self) -> None:
        sock = self._socket
        if sock is not None:

            def judge() -> None:
                self._judge(sock.getsockopt(_socket.SOL_SOCKET, _socket.SO_ERROR))

            self._prober.attempt(lambda: self._step(judge), self._begin)

    def _judge(self, errno: int) -> None:
        sock = self._socket
        if errno == 0 and sock is not None and sock.getsockname()[1] == self._addresses[0][1]:
            # Where nobody listens at a port of ip_local_port_range, a socket that happens to get
            # it for its own end connects to itself. Reset, it frees the port at once. Its other
            # end cannot be asked for: a server may have reset the connection already.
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
        """Have the server asked, over the connection that was made."""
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
        """Look no more."""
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
    """Tell who holds an address, if another does, and try again later; return whether one does.

    Args:
        prober: to tell.
        holder: in words; "": nobody else; None: it is not known yet.
        title: of the address.
        again: is called later.
    """
    if holder == "":
        return False
    if holder is None:
        prober.wait(0, again)
    else:
        prober.find(f"{title}{HELD}{holder}")
        prober.wait(LONGEST_PAUSE, again)
    return True
