"""Choose and bind the sockets on which daemons send sd_notify(3) messages.

Sockets are created on demand. One has a path in the runtime directory. Daemons that cannot see
or access that path use an abstract socket, which is only reachable from its own network namespace.

A smart daemon keeps its NOTIFY_SOCKET when it is adopted, so its address must be the same in the
next master. Any user can bind an abstract name first, so a random name serves as the fallback.
"""

from __future__ import annotations

import os
from contextlib import suppress
from stat import S_IXGRP, S_IXOTH, S_IXUSR
from zlib import crc32

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.model import has_private_mounts, uses_host_network
from lowsuper.core.spec.protection import hides
from lowsuper.linux import discard
from lowsuper.linux.primitives import _socket
from lowsuper.process.namespaces import open_socket_in

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.process.plan import UserIdentity


def make_stable_address(identity: str) -> str:
    """Return the abstract address for an instance's smart daemons.

    Daemons that an earlier release started depend on the result, so it must not change.
    """
    return f"@lowsuper/notify/{crc32(os.fsencode(identity)):08x}"


class NotifySockets:
    """Owns the notification sockets of one master."""

    def __init__(
        self,
        path: str,
        identity: str,
        on_open: Callable[[_socket.socket], None],
        log_line: Callable[[str], None],
    ) -> None:
        """Start without any socket. See `NotifyServer` for `path` and `identity`."""
        self._path = path
        self._stable_address = make_stable_address(identity)
        self._on_open = on_open
        self._log_line = log_line
        self.bound: dict[str, _socket.socket] = {}  # by address
        self.random_address = ""
        self._has_warned = False

    def resume(self, random_address: str, fds: Mapping[str, int]) -> None:
        """Take ownership of the sockets that were bound before a re-exec."""
        self.random_address = random_address
        for address, fd in fds.items():
            self.bound[address] = _socket.socket(fileno=fd)
            self._on_open(self.bound[address])

    def prepare(self) -> None:
        """Try to bind the socket in the runtime directory."""
        if self._path:
            with suppress(OSError):
                self._open(self._path)

    def reopen(self, spec: DaemonSpec) -> None:
        """Try to bind each address that the previous master may have given an adopted daemon."""
        self.prepare()
        self._try_stable_address(spec)

    def _try_stable_address(self, spec: DaemonSpec) -> bool:
        """Bind the stable abstract socket if a daemon can be adopted; return whether it is open."""
        if spec.pidfile is None or not spec.survives:
            return False
        try:
            self._open(self._stable_address)
        except OSError as error:
            if not (self._has_warned or self._can_see_path(spec)):
                self._has_warned = True
                self._log_line(
                    f"{error}; smart daemons that need this socket have no watchdog after "
                    "adoption; find the process that holds the name with ss -axp"
                )
            return False
        return True

    def _can_see_path(self, spec: DaemonSpec) -> bool:
        """Return whether the socket's path is visible in a daemon's file system."""
        if not self._path or spec.root is not None:
            return False
        if any(self._path.startswith(bind.target.rstrip("/") + "/") for bind in spec.mounts):
            return False
        return not (has_private_mounts(spec) and hides(spec, self._path))

    def address_for(self, spec: DaemonSpec, netns: str, user: UserIdentity | None) -> str:
        """Return a daemon's NOTIFY_SOCKET address, binding the socket if necessary.

        `netns` is the path of the network namespace that the daemon joins. `user` is None if the
        daemon keeps the master's identity.

        Raises:
            KernelError: No socket that the daemon can reach is available.
        """
        has_net = not uses_host_network(spec)
        is_usable = self._can_see_path(spec)
        if is_usable and (closed := _list_closed_directories(self._path, user)):
            if has_net and spec.network is None:  # no other socket helps, but an ACL still may
                self._log_line(
                    f"warning: {spec.name}: cannot access the notification socket {self._path}; "
                    f"run chmod o+x {' '.join(closed)}"
                )
            else:
                is_usable = False
        if is_usable:
            try:
                return self._open(self._path)
            except OSError as error:
                if has_net:
                    raise
                self._log_line(f"{error}; an abstract socket is used instead")
                self._path = ""
        if spec.network is not None:
            # The socket keeps the namespace, and so its number, in use.
            return self._open(f"@lowsuper/notify/net-{os.stat(netns).st_ino}", netns)
        if has_net:
            advice = (
                "a daemon in a separate network namespace needs access to the runtime directory"
            )
            raise KernelError("bind", 0, "notification socket", advice)
        if self._try_stable_address(spec):
            return self._stable_address
        if not self.random_address:
            self.random_address = self._open(f"@lowsuper/notify/{os.urandom(8).hex()}")
        return self.random_address

    def _open(self, address: str, netns: str = "") -> str:
        """Bind a socket unless it is already open; return its NOTIFY_SOCKET address."""
        if address in self.bound:
            return address
        kind = _socket.AF_UNIX, _socket.SOCK_DGRAM | _socket.SOCK_NONBLOCK
        sock = open_socket_in(netns, *kind) if netns else _socket.socket(*kind)
        try:
            sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_PASSCRED, 1)
            if address.startswith("@"):
                sock.bind(b"\0" + os.fsencode(address[1:]))
            else:
                _unlink(address)  # must be stale, since this master holds the instance lock
                sock.bind(address)
                # Daemons can run as any user, and every sender is authenticated.
                os.chmod(address, 0o666)  # noqa: S103
        except OSError as error:
            sock.close()
            raise KernelError("bind", error.errno or 0, address) from None
        self.bound[address] = sock
        self._on_open(sock)
        return address

    def close(self) -> None:
        """Close the sockets, and remove the file in the runtime directory."""
        for address, sock in self.bound.items():
            discard.close_bound(sock.detach())
            if not address.startswith("@"):
                _unlink(address)
        self.bound.clear()


def _list_closed_directories(path: str, user: UserIdentity | None) -> list[str]:
    """Return the directories above a path whose modes do not let a user search them."""
    closed = []
    uid = os.geteuid() if user is None else user.uid
    gids = (os.getegid(), *os.getgroups()) if user is None else (user.gid, *user.groups)
    while uid and (parent := os.path.dirname(path)) != path:
        path = parent
        with suppress(OSError):  # a directory further up is closed, or bind(2) reports the error
            status = os.stat(path)
            bit = S_IXUSR if status.st_uid == uid else S_IXGRP if status.st_gid in gids else S_IXOTH
            if not status.st_mode & bit:
                closed.append(path)
    return closed


def _unlink(path: str) -> None:
    # After a privilege drop, the next master removes the file.
    with suppress(FileNotFoundError, PermissionError):
        os.unlink(path)
