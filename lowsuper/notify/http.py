"""Readiness and health by HTTP: a server answers a request, and not with an error.

The connection is made by the loop, from where the daemon is; see `notify.sockets`. What is said
over it is the business of one process for all probes.
"""

from __future__ import annotations

import _socket
from time import monotonic

from lowsuper.core.units import SECOND
from lowsuper.notify.helper import Helper, drop_rights
from lowsuper.notify.receive import clean
from lowsuper.notify.response import check_response

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from socket import socket

    from lowsuper.core.units import Ns
    from lowsuper.linux.loop import Loop

    Tell = Callable[[str | None], None]
    """Takes "" for a good answer, a phrase for another, None if the process is gone."""

NAME = "lowsuper-http"
LONGEST = 4096  # bytes of a request to the process
THREAD_BYTES = 256 * 1024
BODY_TIMEOUT = 0.25  # seconds; some servers wait for the client to close first
READ_BYTES = 64 * 1024
REQUEST = (
    "GET {path} HTTP/1.1\r\nHost: {host}\r\nAccept-Encoding: identity\r\n"
    "User-Agent: lowsuper\r\nConnection: close\r\n\r\n"
)


class Requests:
    """Has the process that asks servers for the probes of one master."""

    def __init__(self, loop: Loop) -> None:
        """Start nothing yet."""
        self._loop = loop
        self._helper: Helper | None = None
        self._asked: dict[int, Tell] = {}
        self._count = 0

    def ask(self, fd: int, address: str, path: str, patience: Ns, tell: Tell) -> int:
        """Ask the server at the other end of a connection; return a number for `forget`.

        Args:
            fd: of the connection; it stays the caller's.
            address: the server's, as HOST:PORT.
            path: what is asked for.
            patience: how long all of the answer may take.
            tell: is called once.

        Raises:
            OSError: the process cannot be had, or not now.
        """
        if self._helper is None:
            self._helper = Helper(self._loop, NAME, serve, self._take)
        self._count += 1
        text = f"{self._count} {patience} {address} {path}"
        self._helper.send(text.encode("ascii"), fd)
        self._asked[self._count] = tell
        return self._count

    def forget(self, number: int) -> None:
        """Tell nothing more of a request."""
        self._asked.pop(number, None)

    def renew(self) -> None:
        """End the process, which does not answer; all requests are told so."""
        if self._helper is not None:
            self._helper.close()
            self._take(b"")

    def _take(self, data: bytes) -> None:
        if data:
            number, _, finding = data.partition(b" ")
            tell = self._asked.pop(int(number), None)
            if tell is not None:
                tell(clean(finding))
            return
        self._helper = None
        asked, self._asked = self._asked, {}
        for tell in asked.values():
            tell(None)

    def close(self) -> None:
        """End the process."""
        self._asked.clear()
        if self._helper is not None:
            self._helper.close(waits=True)
            self._helper = None


# The process.


def serve(channel: _socket.socket) -> None:
    """Ask what the master wants to be asked, each in a thread, until it is gone."""
    from _thread import stack_size
    from socket import socket

    drop_rights()  # not before: where Python is others need not be able to read
    stack_size(THREAD_BYTES)
    Client(channel, socket).run()


class Client:
    """Asks servers."""

    def __init__(self, channel: _socket.socket, socket_type: type[socket]) -> None:
        """Take the channel to the master and the socket class, imported while still privileged."""
        self._channel, self._socket_type = channel, socket_type
        self._open: dict[int, tuple[float, socket]] = {}  # until when, by number

    def run(self) -> None:
        """Take requests until the master is gone, and cut off what takes too long."""
        from _thread import start_new_thread

        while True:
            self._cut_off()
            ends = [end for end, _ in tuple(self._open.values())]
            self._channel.settimeout(max(0.001, min(ends) - monotonic()) if ends else None)
            try:
                data, ancillary, _, _ = self._channel.recvmsg(LONGEST, _socket.CMSG_SPACE(4))
            except TimeoutError:
                continue
            if not data:
                return
            number, patience, address, path = data.decode("ascii").split(" ", 3)
            sock = self._socket_type(fileno=memoryview(ancillary[0][2]).cast("i")[0])
            sock.settimeout(int(patience) / SECOND)
            self._open[int(number)] = monotonic() + int(patience) / SECOND, sock
            request = REQUEST.format(path=path, host=address.removesuffix(":80"))
            start_new_thread(self._ask, (sock, request.encode(), int(number)))

    def _cut_off(self) -> None:
        now = monotonic()
        for number, (end, sock) in tuple(self._open.items()):
            if end <= now:
                self._open.pop(number, None)
                try:  # noqa: SIM105  # contextlib takes long to import
                    sock.shutdown(_socket.SHUT_RDWR)  # its thread finds the end of the answer
                except OSError:
                    pass  # it has just ended

    def _ask(self, sock: socket, request: bytes, number: int) -> None:
        """Send one request and report the result to the master."""
        try:
            sock.sendall(request)
            with sock.makefile("rb") as response:
                finding = check_response(response.readline)
                is_late = bool(finding) and number not in self._open
                self._tell(number, "no answer in time" if is_late else finding)
                # Read the body, or the server would log a broken pipe.
                sock.settimeout(BODY_TIMEOUT)
                while response.read1(READ_BYTES):
                    pass
        except OSError as error:
            is_late = number not in self._open or isinstance(error, TimeoutError)
            self._tell(number, "no answer in time" if is_late else str(error) or repr(error))
        finally:
            self._open.pop(number, None)
            sock.close()

    def _tell(self, number: int, finding: str) -> None:
        """Tell the master, for whom only the first news of a request counts."""
        try:
            self._channel.sendmsg([f"{number} {finding}".encode("utf-8", "replace")])
        except ConnectionError:
            return  # the master is exiting or re-executing
