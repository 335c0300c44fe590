"""Choose and bind the sockets on which daemons send sd_notify(3) messages.

Sockets are created on demand. One has a path in the runtime directory. Daemons that cannot see
or access that path use an abstract socket, which is only reachable from its own network namespace.

A smart daemon keeps its NOTIFY_SOCKET when it is adopted, so its address must be the same in the
next master. Any user can bind an abstract name first, so a random name serves as the fallback.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from stat import S_IXGRP, S_IXOTH, S_IXUSR
from zlib import crc32

from lowsuper.core.base.errors import KernelError, LowsuperError
from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.model import has_private_mounts, uses_host_network
from lowsuper.core.spec.protection import hides
from lowsuper.linux import discard
from lowsuper.linux.primitives import _socket
from lowsuper.process.namespaces import open_socket_in
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.linux import inotify
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.process.plan import UserIdentity

RECREATE_DELAY = SECOND // 20  # lets a cleaner finish removing the directory
RECREATE_RETRY_DELAY = 10 * SECOND
_FILE_TIMER = "notify file"


class FileGuard(Record):
    """What is needed to recreate the socket's file if a cleaner removes it."""

    loop: EventLoop
    watcher: inotify.FileWatcher
    restore_directory: Callable[[], object]  # raises unless this master has it for itself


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
        guard: FileGuard | None,
    ) -> None:
        """Start without any socket. See `NotifyServer` for `path` and `identity`."""
        self._path = path
        self._stable_address = make_stable_address(identity)
        self._on_open = on_open
        self._log_line = log_line
        self.bound: dict[str, _socket.socket] = {}  # by address
        self.random_address = ""
        self._has_warned = False
        self._guard = guard
        self._watch_id = 0
        self._problem = ""  # the last error from recreating the file

    def resume(self, random_address: str, fds: Mapping[str, int]) -> None:
        """Take ownership of the sockets that were bound before a re-exec."""
        self.random_address = random_address
        for address, fd in fds.items():
            self.bound[address] = _socket.socket(fileno=fd)
            self._on_open(self.bound[address])
        if self._path in self.bound:
            self._check_file()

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
        if address not in self.bound:
            self.bound[address] = self._bind(address, netns)
            if address == self._path:
                self._check_file()
        return address

    def _bind(self, address: str, netns: str = "") -> _socket.socket:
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
        self._on_open(sock)
        return sock

    def _check_file(self) -> None:
        """Recreate the socket's file if it is missing, and watch it."""
        guard = self._guard
        if guard is None:
            return
        guard.watcher.remove(self._watch_id)
        try:
            if _is_missing(self._path):
                guard.restore_directory()
                self._bind_again()
            # Unlinking a bound socket only changes its link count, which raises IN_ATTRIB.
            self._watch_id = guard.watcher.add(self._path, self._check_soon, inotify.IN_ATTRIB)
        except (OSError, LowsuperError) as error:
            if not _is_missing(self._path):
                return  # the file cannot be watched
            if str(error) != self._problem:
                self._problem = str(error)
                self._log_line(f"cannot recreate removed socket {self._path}: {error}; will retry")
            self._check_soon(RECREATE_RETRY_DELAY)

    def _check_soon(self, delay: int = RECREATE_DELAY) -> None:
        if self._guard is not None:
            loop = self._guard.loop
            loop.set_timer(_FILE_TIMER, loop.now() + delay, self._check_file)

    def _bind_again(self) -> None:
        """Bind a new socket to the path. The old one stays open, as daemons may be connected."""
        sock = self._bind(self._path)
        old = self.bound[self._path]
        self.bound[f"@removed/{old.fileno()}"] = old
        self.bound[self._path] = sock
        self._problem = ""
        self._log_line(f"{self._path} was removed; recreated it")

    def close(self) -> None:
        """Close the sockets, and remove the file in the runtime directory."""
        if self._guard is not None:
            self._guard.watcher.remove(self._watch_id)
            self._guard.loop.cancel_timer(_FILE_TIMER)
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


def _is_missing(path: str) -> bool:
    try:
        os.lstat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError)  # not just hidden by a privilege drop
    return False


def _unlink(path: str) -> None:
    # After a privilege drop, the next master removes the file.
    with suppress(FileNotFoundError, PermissionError):
        os.unlink(path)
