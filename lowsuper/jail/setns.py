"""Share namespaces with another master, or join its namespaces, over a UNIX socket.

The protocol is compatible with uWSGI. The client connects and sends nothing. The server sends one
message and closes the connection. That message contains `uwsgi-setns`, the descriptor count as a C
int, and the descriptors from /proc/PID/ns.

Received data is untrusted. Each descriptor is verified to be a namespace without accessing the
file, which could be on an unresponsive file system.

Excluding `pid` from the socket also excludes `pid_for_children`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from fcntl import ioctl
from struct import calcsize

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.spec.values import Endpoint
from lowsuper.jail.chroot import NamespaceFd, unshare_flags
from lowsuper.linux import discard, mount, unix
from lowsuper.linux.acceptor import ConnectionAcceptor
from lowsuper.linux.listener import Listener
from lowsuper.linux.loop import READ
from lowsuper.linux.primitives import _socket
lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.linux.inotify import FileWatcher
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.linux.paths import pathpolicy

MAGIC = b"uwsgi-setns"
MAX_FDS = 64  # descriptors, as in uWSGI
OPTION = "setns-socket"
MODE = 0o600
TIMER = "setns"
RETRY_DELAY = 1 * SECOND  # as in uWSGI
TIMEOUT = 10 * SECOND  # from connecting until the response arrives
NS_GET_NSTYPE = 0xB703  # ioctl_nsfs(2); Linux 4.11
NEWTIME = 0x80
CLONE_FLAGS = {
    "mnt": mount.NEWNS,
    "uts": mount.NEWUTS,
    "ipc": mount.NEWIPC,
    "pid": mount.NEWPID,
    "net": mount.NEWNET,
    "cgroup": mount.NEWCGROUP,
    "time": NEWTIME,
}
"""setns(2) flags by name in /proc/PID/ns. User namespaces are never shared."""
_INT = calcsize("i")


class SetnsProtocolError(LowsuperError):
    """The peer sent an invalid namespace-sharing message."""


def is_trusted(uid: int) -> bool:
    """Return whether a peer with this UID may exchange namespaces with this process."""
    return uid in (0, os.geteuid())


# Sharing.


class NamespaceServer:
    """A socket server that sends a process's namespace descriptors to clients."""

    # The socket is outside the jail and has mode 0600. A client does not inherit a `chroot`.

    def __init__(
        self,
        path: str,
        skip: tuple[str, ...],
        *,
        loop: EventLoop,
        watcher: FileWatcher,
        get_pid: Callable[[], int],
        log_line: Callable[[str], None],
    ) -> None:
        """Listen on `path`, replacing a stale socket if there is one.

        `skip` lists the entries of /proc/PID/ns to withhold. `get_pid` returns the unreaped process
        whose namespaces are shared, or 0 if there is currently none.

        Raises:
            KernelError: The path is in use or cannot be bound.
        """
        self.path = path
        self.skip = skip
        self._get_pid = get_pid
        self._log_line = log_line
        endpoint = Endpoint(path, "unix", path)
        self._acceptor = ConnectionAcceptor(
            loop,
            watcher,
            log_line,
            key=f"{OPTION} {path}",
            listen=lambda: Listener(OPTION, endpoint, MODE, (-1, -1)),
            on_client=self._on_client,
        )

    def follow_path(self) -> None:
        """Create the socket again if its path no longer names it."""
        self._acceptor.follow_path()

    def close(self) -> None:
        """Stop listening and remove the socket file unless it has been replaced."""
        self._acceptor.close()

    def _on_client(self, client: _socket.socket) -> None:
        try:
            self._serve(client)
        except OSError as error:
            self._log_line(f"{OPTION} {self.path}: {error.strerror}")
        finally:
            discard.close_connection(client)

    def _serve(self, client: _socket.socket) -> None:
        _, uid, _ = unix.peer_credentials(client)
        if not is_trusted(uid):
            self._log_line(f"{OPTION} {self.path}: permission denied for uid {uid}")
            return
        pid = self._get_pid()
        if not pid:
            return  # the client will retry
        fds: list[int] = []
        try:
            directory = f"/proc/{pid}/ns"
            for name in filter(self._shares, os.listdir(directory)):
                # keep partial results for cleanup
                fds.append(os.open(f"{directory}/{name}", os.O_RDONLY | os.O_CLOEXEC))  # noqa: PERF401
            text = MAGIC + len(fds).to_bytes(_INT, sys.byteorder)
            client.sendmsg([text], unix.pack_fds(fds))
        finally:
            for fd in fds:
                os.close(fd)

    def _shares(self, name: str) -> bool:
        kind = name.removesuffix("_for_children")
        return kind in CLONE_FLAGS and not {name, kind} & {*self.skip}


# Joining.


class NamespaceClient:
    """Requests another master's namespaces, retrying until they are available."""

    def __init__(
        self,
        loop: EventLoop,
        jail: JailSpec,
        *,
        on_received: Callable[[list[NamespaceFd]], None],
        on_error: Callable[[str], None],
        log_line: Callable[[str], None],
    ) -> None:
        """Schedule the first attempt. No callback runs before this returns.

        `on_received` takes ownership of the namespaces, excluding the types that `jail` creates
        itself. `on_error` receives a message if the peer or its response is invalid.
        """
        assert jail.joins is not None
        self._loop = loop
        self._path = jail.joins
        self._unshare_flags = unshare_flags(jail)
        self._on_received = on_received
        self._on_error = on_error
        self._log_line = log_line
        self._socket: _socket.socket | None = None
        self._last_reason = ""
        self._loop.set_timer(TIMER, self._loop.now(), self._connect)

    def close(self) -> None:
        """Cancel the request and any retries."""
        self._loop.cancel_timer(TIMER)
        self._disconnect()

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._loop.unwatch(self._socket.fileno())
            discard.close_connection(self._socket)
            self._socket = None

    def _retry_later(self, reason: str) -> None:
        """Schedule a retry, as uWSGI does, and log the reason if it has changed."""
        self._disconnect()
        if reason != self._last_reason:
            self._last_reason = reason
            self._log_line(f"waiting for the namespaces of {self._path}: {reason}")
        self._loop.set_timer(TIMER, Ns(self._loop.now() + RETRY_DELAY), self._connect)

    def _connect(self) -> None:
        self._socket = _socket.socket(
            _socket.AF_UNIX, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC | _socket.SOCK_NONBLOCK
        )
        self._loop.watch(self._socket.fileno(), READ, self._on_response)
        try:
            with pathpolicy.ResolvedPath(self._path, "write") as file:
                self._socket.connect(file.path)
            _, uid, _ = unix.peer_credentials(self._socket)
        except OSError as error:
            self._retry_later(error.strerror or "no response")
            return
        if not is_trusted(uid):
            self.close()
            self._on_error(f"setns {self._path}: the server runs as uid {uid} instead of root")
            return
        self._loop.set_timer(
            TIMER, Ns(self._loop.now() + TIMEOUT), lambda: self._retry_later("no response")
        )

    def _on_response(self) -> None:
        if self._socket is None:
            return
        try:
            joined = receive(self._socket)
        except BlockingIOError:
            return
        except (SetnsProtocolError, OSError) as error:
            self.close()
            self._on_error(f"setns {self._path}: {error}")
            return
        if joined is None:
            self._retry_later("the server has no namespaces to share yet")
            return
        self.close()
        for each in joined:
            if each.kind & self._unshare_flags:
                os.close(each.fd)
        self._on_received([each for each in joined if not each.kind & self._unshare_flags])


def receive(connection: _socket.socket) -> list[NamespaceFd] | None:
    """Receive namespace descriptors, which the caller closes; return None on EOF.

    Namespaces that this process is already in are omitted. If a type occurs twice, the last one
    wins, as in uWSGI.

    Raises:
        BlockingIOError: No message has arrived.
        SetnsProtocolError: The message is malformed or a descriptor is not a namespace.
    """
    size = len(MAGIC) + _INT
    space = _socket.CMSG_SPACE(MAX_FDS * _INT)
    text, ancillary, flags, _ = connection.recvmsg(size + 1, space, _socket.MSG_CMSG_CLOEXEC)
    fds = unix.unpack_fds(ancillary)
    if not text and not fds:
        return None
    namespaces: dict[int, int] = {}
    try:
        namespaces = _validate(
            text, fds, is_truncated=bool(flags & (_socket.MSG_CTRUNC | _socket.MSG_TRUNC))
        )
    finally:
        for fd in set(fds) - set(namespaces.values()):
            os.close(fd)
    return [NamespaceFd(kind, fd) for kind, fd in namespaces.items()]


def _validate(text: bytes, fds: list[int], *, is_truncated: bool) -> dict[int, int]:
    """Validate a response and return the descriptors to join, by CLONE_NEW* flag."""
    if is_truncated:
        raise SetnsProtocolError("invalid response: too much data or too many descriptors")
    if text != MAGIC + len(fds).to_bytes(_INT, sys.byteorder) or not fds:
        raise SetnsProtocolError("invalid response: expected a uwsgi-setns message")
    kinds = {fd: namespace_type(fd) for fd in fds}
    return {kind: fd for fd, kind in kinds.items() if kind}


def namespace_type(fd: int) -> int:
    """Return a namespace's CLONE_NEW* flag, or 0 if this process is already in it.

    Raises:
        SetnsProtocolError: The descriptor is not a namespace of a supported type.
    """
    link = os.readlink(f"/proc/self/fd/{fd}")
    name, _, number = link.partition(":[")
    if name not in CLONE_FLAGS or not number.removesuffix("]").isdigit():
        description = "a user namespace" if name == "user" else f"{link}, which is not a namespace"
        raise SetnsProtocolError(f"invalid response: received {description}")
    if ioctl(fd, NS_GET_NSTYPE) != CLONE_FLAGS[name]:
        raise SetnsProtocolError(f"invalid response: namespace type mismatch for {link}")
    return 0 if os.readlink(f"/proc/self/ns/{name}") == link else CLONE_FLAGS[name]
