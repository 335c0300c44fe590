"""The socket pair that connects a jailed master to the outer process.

Messages consist of NUL-separated fields and may carry descriptors. EOF means that the peer has
exited.

The jail sends `place PATH DEVICE INODE KIND` (a mount point was created), `hold` (a descriptor to
keep open until the jail exits), `entered`, `ready`, `reload`, `applied`, `failed CODE TEXT`,
`finished CODE` and `front FIELDS`.

The outer process sends `go`, `log` (a reopened log file), `client` (a connection accepted by
`jail.control`) and `daemons` (daemon specifications from a new configuration).
"""

from __future__ import annotations

import os

from lowsuper.control.permissions import ClientIdentity
from lowsuper.linux import discard, unix
from lowsuper.linux.native import move_high
from lowsuper.linux.primitives import _socket

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.control.server import ControlServer

MAX_MESSAGE_SIZE = 8192
EXIT_FAILED = 125


def send(channel: _socket.socket, *fields: str, fds: tuple[int, ...] = ()) -> None:
    """Send a message to the other side of the jail.

    Raises:
        OSError: The socket buffer is full or the peer has exited.
    """
    channel.sendmsg([unix.encode_fields(fields)[:MAX_MESSAGE_SIZE]], unix.pack_fds(fds))


def receive(channel: _socket.socket) -> tuple[list[str], list[int]]:
    """Receive a message; return its fields and descriptors, which the caller closes.

    The list of fields is empty if the peer has exited.
    """
    space = _socket.CMSG_SPACE(8)
    packet, ancillary, _, _ = channel.recvmsg(MAX_MESSAGE_SIZE, space, _socket.MSG_CMSG_CLOEXEC)
    fds = unix.unpack_fds(ancillary)
    return unix.decode_fields(packet) if packet else [], fds


def _read(fd: int) -> bytes:
    """Read a file from the beginning and close its descriptor."""
    with open(fd, "rb") as file:
        file.seek(0)
        return file.read()


class InnerChannel:
    """The jailed master's connection to the outer process. EOF terminates the master."""

    __slots__ = (
        "_channel",
        "_daemons",
        "_may_start",
        "cgroup_fd",
        "fd",
        "name",
        "on_redirect",
        "pid",
        "server",
    )

    def __init__(self, channel: _socket.socket, name: str, pid: int) -> None:
        """Wrap the socket. `name` is the instance name and `pid` the outer process's host PID."""
        self._channel, self.fd, self.name, self.pid = channel, channel.fileno(), name, pid
        self.server: Callable[[], ControlServer] | None = None  # returns the control server
        self.on_redirect: Callable[[], None] = lambda: None  # called after the log is replaced
        self.cgroup_fd: int | None = None  # see `jail.cgroups`; -1 if needed but unavailable
        self._may_start, self._daemons = False, b""

    def send(self, *fields: str, fds: tuple[int, ...] = ()) -> None:
        """Send a message to the outer process, or exit if that process is gone."""
        try:
            send(self._channel, *fields, fds=fds)
        except ConnectionError:
            os._exit(EXIT_FAILED)

    def wait_for_start(self) -> None:
        """Block until the outer process allows the master to start."""
        while not self._may_start:
            self.handle_message()

    def handle_message(self) -> None:
        """Wait for one message from the outer process and handle it."""
        fields, fds = receive(self._channel)
        match fields:
            case ["go"]:
                self._may_start = True
            case ["log"]:
                os.dup2(fds[0], 1)
                os.dup2(fds[0], 2)
                os.close(fds[0])
                self.on_redirect()
            case ["client", pid, uid, subcommands]:
                self._adopt_client(int(pid), int(uid), subcommands, *fds)
            case ["daemons"]:
                self._daemons = _read(fds[0])
            case _:
                os._exit(EXIT_FAILED)  # the outer process has exited

    def _adopt_client(
        self, pid: int, uid: int, subcommands: str, client_fd: int, data_fd: int
    ) -> None:
        data = _read(data_fd)
        connection = _socket.socket(
            _socket.AF_UNIX, _socket.SOCK_STREAM, 0, fileno=move_high(client_fd)
        )
        if self.server is None:
            discard.close_connection(connection)  # the master is exiting
            return
        allowed = None if subcommands == "*" else frozenset(subcommands.split(","))
        self.server().add_client(connection, ClientIdentity(pid, uid, allowed), data)

    @property
    def has_pending_daemons(self) -> bool:
        """Whether new daemon specifications are waiting to be applied."""
        return bool(self._daemons)

    def take_daemons(self) -> bytes:
        """Return and clear the pending encoded daemon specifications, or b"" if none."""
        daemons, self._daemons = self._daemons, b""
        return daemons
