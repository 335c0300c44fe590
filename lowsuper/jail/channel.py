"""The socketpair between the two sides of a jail, and the end of it that is inside.

Both sides send packets of words that are parted by NUL bytes, some with descriptors. From inside:
`place PATH DEVICE INODE KIND`, `hold` with a descriptor to keep open while the jail lives,
`entered`, `ready`, `reload`, `applied`, `failed CODE TEXT`, `finished CODE` and `front WORDS`.
From outside: `go`, `log` with the descriptor of a log file that was opened again, `client`, whom
`jail.control` has let in, and `daemons`, those of a new configuration, as the files are outside.
The end of the socketpair tells each side that the other is dead.
"""

from __future__ import annotations

import _socket
import os

from lowsuper.linux import unix
from lowsuper.linux.native import move_high

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.control.server import Server

PACKET = 8192
EXIT_FAILED = 125


def send(channel: _socket.socket, *words: str, fds: tuple[int, ...] = ()) -> None:
    """Send a packet.

    Raises:
        OSError: the other side does not take it now, or is dead.
    """
    channel.sendmsg([unix.encode_fields(words)[:PACKET]], unix.pack_fds(fds))


def receive(channel: _socket.socket) -> tuple[list[str], list[int]]:
    """Return the words of a packet, and its descriptors, which the caller closes.

    There are no words when the other side is dead.
    """
    space = _socket.CMSG_SPACE(8)
    packet, rights, _, _ = channel.recvmsg(PACKET, space, _socket.MSG_CMSG_CLOEXEC)
    fds = unix.unpack_fds(rights)
    return unix.decode_fields(packet) if packet else [], fds


def _read(fd: int) -> bytes:
    """Return all of a file, and close it."""
    with open(fd, "rb") as file:
        file.seek(0)
        return file.read()


class Gate:
    """The end that the master in the jail has. It does not outlive the process outside."""

    __slots__ = ("_channel", "_daemons", "_is_free", "fd", "name", "pid", "server")

    def __init__(self, channel: _socket.socket, name: str, pid: int) -> None:
        """Begin closed to clients.

        Args:
            channel: our end.
            name: of the instance.
            pid: of the process outside, as it is known there.
        """
        self._channel, self.fd, self.name, self.pid = channel, channel.fileno(), name, pid
        self.server: Callable[[], Server] | None = None  # of clients
        self._is_free, self._daemons = False, b""

    def tell(self, *words: str, fds: tuple[int, ...] = ()) -> None:
        """Let the process outside know something."""
        try:
            send(self._channel, *words, fds=fds)
        except ConnectionError:
            os._exit(EXIT_FAILED)

    def wait_until_free(self) -> None:
        """Wait for leave to begin."""
        while not self._is_free:
            self.take()

    def take(self) -> None:
        """Wait for a packet, and do what it says."""
        words, fds = receive(self._channel)
        match words:
            case ["go"]:
                self._is_free = True
            case ["log"]:
                os.dup2(fds[0], 1)
                os.dup2(fds[0], 2)
                os.close(fds[0])
            case ["client", pid, uid, verbs]:
                self._take_client(int(pid), int(uid), verbs, *fds)
            case ["daemons"]:
                self._daemons = _read(fds[0])
            case _:
                os._exit(EXIT_FAILED)  # the process outside is dead

    def _take_client(self, pid: int, uid: int, verbs: str, client_fd: int, data_fd: int) -> None:
        from lowsuper.control.rights import Peer  # with the server, which few starts need

        data = _read(data_fd)
        made = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM, 0, fileno=move_high(client_fd))
        if self.server is None:
            made.close()  # it ends already
            return
        allowed = None if verbs == "*" else frozenset(verbs.split(","))
        self.server().take(made, Peer(pid, uid, allowed), data)

    @property
    def is_offered(self) -> bool:
        """Whether there are daemons of a new configuration, for who applies it."""
        return bool(self._daemons)

    def take_daemons(self) -> bytes:
        """Return them as `jail.handover` has encoded them, once; b"": there are none."""
        daemons, self._daemons = self._daemons, b""
        return daemons
