"""Share namespaces with another master, or join its namespaces, over a UNIX socket.

The protocol is compatible with uWSGI. The client connects and sends nothing. The server sends one
message and closes the connection. That message contains `uwsgi-setns`, the descriptor count as a C
int, and the descriptors from /proc/PID/ns.

Received data is untrusted. Each descriptor is verified to be a namespace without accessing the
file, which could be on an unresponsive file system.
"""

from __future__ import annotations

import _socket
import os
import sys
from fcntl import ioctl
from struct import calcsize

from lowsuper.core.errors import LowsuperError
from lowsuper.core.units import SECOND, Ns
from lowsuper.core.values import Endpoint
from lowsuper.jail.chroot import Joined, find_own
from lowsuper.linux import mount, unix
from lowsuper.linux.listener import Entrance, Listener
from lowsuper.linux.loop import READ

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.jail import Jail
    from lowsuper.core.model import MasterSpec
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.loop import Loop

WORD = b"uwsgi-setns"
MOST = 64  # descriptors, as in uWSGI
OPTION, MODE = "setns-socket", 0o600
TIMER = "setns"
AGAIN = 1 * SECOND  # as in uWSGI
PATIENCE = 10 * SECOND  # from connecting until the response arrives
NS_GET_NSTYPE = 0xB703  # ioctl_nsfs(2); Linux 4.11
NEWTIME = 0x80
NAMES = {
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


class RefusedError(LowsuperError):
    """The peer sent an invalid namespace-sharing message."""


def is_trusted(uid: int) -> bool:
    """Return whether a peer with this UID may exchange namespaces with this process."""
    return uid in (0, os.geteuid())


# Sharing.


class Share:
    """A socket server that sends a process's namespace descriptors to clients."""

    def __init__(
        self,
        path: str,
        skip: tuple[str, ...],
        *,
        loop: Loop,
        watcher: Watcher,
        find: Callable[[], int],
        say: Callable[[str], None],
    ) -> None:
        """Listen on `path`, replacing a stale socket if there is one.

        `skip` lists the entries of /proc/PID/ns to withhold. `get_pid` returns the unreaped process
        whose namespaces are shared, or 0 if there is currently none.

        Raises:
            KernelError: The path is in use or cannot be bound.
        """
        self.path, self.skip = path, skip
        self._find, self._say = find, say
        endpoint = Endpoint(path, "unix", path)
        self._entrance = Entrance(
            loop,
            watcher,
            say,
            key=OPTION,
            listen=lambda: Listener(OPTION, endpoint, MODE, (-1, -1)),
            take=self._take,
        )

    def close(self) -> None:
        """Stop listening and remove the socket file unless it has been replaced."""
        self._entrance.close()

    def _take(self, client: _socket.socket) -> None:
        try:
            self._serve(client)
        except OSError as error:
            self._say(f"{OPTION} {self.path}: {error.strerror}")
        finally:
            client.close()

    def _serve(self, client: _socket.socket) -> None:
        _, uid, _ = unix.peer_credentials(client)
        if not is_trusted(uid):
            self._say(f"{OPTION} {self.path}: permission denied for uid {uid}")
            return
        pid = self._find()
        if not pid:
            return  # the client will retry
        fds: list[int] = []
        try:
            directory = f"/proc/{pid}/ns"
            for name in filter(self._shares, os.listdir(directory)):
                # keep partial results for cleanup
                fds.append(os.open(f"{directory}/{name}", os.O_RDONLY | os.O_CLOEXEC))  # noqa: PERF401
            text = WORD + len(fds).to_bytes(_INT, sys.byteorder)
            client.sendmsg([text], unix.pack_fds(fds))
        finally:
            for fd in fds:
                os.close(fd)

    def _shares(self, name: str) -> bool:
        kind = name.removesuffix("_for_children")
        return kind in NAMES and not {name, kind} & {*self.skip}


def share(
    before: Share | None,
    spec: MasterSpec,
    *,
    loop: Loop,
    watcher: Watcher,
    find: Callable[[], int],
    say: Callable[[str], None],
) -> Share | None:
    """Keep, replace or close the namespace server to match the configuration.

    Raises:
        KernelError: The new socket cannot be bound. The previous one is already closed.
    """
    path, skip = spec.setns_socket, spec.setns_skip
    if before is not None:
        if (before.path, before.skip) == (path, skip):
            return before
        before.close()
    if path is None:
        return None
    return Share(path, skip, loop=loop, watcher=watcher, find=find, say=say)


# Joining.


class Joiner:
    """Requests another master's namespaces, retrying until they are available."""

    def __init__(
        self,
        loop: Loop,
        jail: Jail,
        *,
        take: Callable[[list[Joined]], None],
        fail: Callable[[str], None],
        say: Callable[[str], None],
    ) -> None:
        """Schedule the first attempt. No callback runs before this returns.

        `on_received` takes ownership of the namespaces, excluding the types that `jail` creates
        itself. `on_error` receives a message if the peer or its response is invalid.
        """
        assert jail.joins is not None
        self._loop, self._path, self._own = loop, jail.joins, find_own(jail)
        self._take, self._fail, self._say = take, fail, say
        self._socket: _socket.socket | None = None
        self._said = ""
        self._loop.set_timer(TIMER, self._loop.now(), self._connect)

    def close(self) -> None:
        """Cancel the request and any retries."""
        self._loop.cancel_timer(TIMER)
        self._disconnect()

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._loop.unwatch(self._socket.fileno())
            self._socket.close()
            self._socket = None

    def _wait(self, reason: str) -> None:
        """Schedule a retry, as uWSGI does, and log the reason if it has changed."""
        self._disconnect()
        if reason != self._said:
            self._said = reason
            self._say(f"waiting for the namespaces of {self._path}: {reason}")
        self._loop.set_timer(TIMER, Ns(self._loop.now() + AGAIN), self._connect)

    def _connect(self) -> None:
        self._socket = _socket.socket(
            _socket.AF_UNIX, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC | _socket.SOCK_NONBLOCK
        )
        self._loop.watch(self._socket.fileno(), READ, self._on_answer)
        try:
            self._socket.connect(self._path)
            _, uid, _ = unix.peer_credentials(self._socket)
        except OSError as error:
            self._wait(error.strerror or "no response")
            return
        if not is_trusted(uid):
            self.close()
            self._fail(f"setns {self._path}: the server runs as uid {uid} instead of root")
            return
        self._loop.set_timer(
            TIMER, Ns(self._loop.now() + PATIENCE), lambda: self._wait("no response")
        )

    def _on_answer(self) -> None:
        if self._socket is None:
            return
        try:
            joined = receive(self._socket)
        except BlockingIOError:
            return
        except (RefusedError, OSError) as error:
            self.close()
            self._fail(f"setns {self._path}: {error}")
            return
        if joined is None:
            self._wait("the server has no namespaces to share yet")
            return
        self.close()
        for each in joined:
            if each.kind & self._own:
                os.close(each.fd)
        self._take([each for each in joined if not each.kind & self._own])


def receive(connection: _socket.socket) -> list[Joined] | None:
    """Receive namespace descriptors, which the caller closes; return None on EOF.

    Namespaces that this process is already in are omitted. If a type occurs twice, the last one
    wins, as in uWSGI.

    Raises:
        BlockingIOError: No message has arrived.
        SetnsProtocolError: The message is malformed or a descriptor is not a namespace.
    """
    size = len(WORD) + _INT
    space = _socket.CMSG_SPACE(MOST * _INT)
    text, rights, flags, _ = connection.recvmsg(size + 1, space, _socket.MSG_CMSG_CLOEXEC)
    fds = unix.unpack_fds(rights)
    if not text and not fds:
        return None
    found: dict[int, int] = {}
    try:
        found = _judge(text, fds, is_cut=bool(flags & (_socket.MSG_CTRUNC | _socket.MSG_TRUNC)))
    finally:
        for fd in set(fds) - set(found.values()):
            os.close(fd)
    return [Joined(kind, fd) for kind, fd in found.items()]


def _judge(text: bytes, fds: list[int], *, is_cut: bool) -> dict[int, int]:
    """Validate a response and return the descriptors to join, by CLONE_NEW* flag."""
    if is_cut:
        raise RefusedError("invalid response: too much data or too many descriptors")
    if text != WORD + len(fds).to_bytes(_INT, sys.byteorder) or not fds:
        raise RefusedError("invalid response: expected a uwsgi-setns message")
    kinds = {fd: find_kind(fd) for fd in fds}
    return {kind: fd for fd, kind in kinds.items() if kind}


def find_kind(fd: int) -> int:
    """Return a namespace's CLONE_NEW* flag, or 0 if this process is already in it.

    Raises:
        SetnsProtocolError: The descriptor is not a namespace of a supported type.
    """
    link = os.readlink(f"/proc/self/fd/{fd}")
    name, _, number = link.partition(":[")
    if name not in NAMES or not number.removesuffix("]").isdigit():
        what = "a user namespace" if name == "user" else f"{link}, which is not a namespace"
        raise RefusedError(f"invalid response: received {what}")
    if ioctl(fd, NS_GET_NSTYPE) != NAMES[name]:
        raise RefusedError(f"invalid response: namespace type mismatch for {link}")
    return 0 if os.readlink(f"/proc/self/ns/{name}") == link else NAMES[name]
