"""HTTP readiness and health probes.

The master connects from the daemon's network namespace (`notify.sockets`) and passes the connection
to a worker process that all HTTP probes share.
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
    """Receives "" on success, a reason on failure, or None if the worker has exited."""

NAME = "lowsuper-http"
LONGEST = 4096  # bytes per message to the worker
THREAD_BYTES = 256 * 1024
BODY_TIMEOUT = 0.25  # seconds; some servers wait for the client to close first
READ_BYTES = 64 * 1024
REQUEST = (
    "GET {path} HTTP/1.1\r\nHost: {host}\r\nAccept-Encoding: identity\r\n"
    "User-Agent: lowsuper\r\nConnection: close\r\n\r\n"
)


class Requests:
    """Submits HTTP probe requests to a shared worker process, started on first use."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._helper: Helper | None = None
        self._asked: dict[int, Tell] = {}
        self._count = 0

    def ask(self, fd: int, address: str, path: str, patience: Ns, tell: Tell) -> int:
        """Submit a GET request on an open connection; return an ID for `cancel`.

        Args:
            fd: The connected socket. The caller keeps ownership.
            address: The server, as HOST:PORT.
            path: The request path.
            timeout: The time limit for the whole response.
            on_result: Called once with the result.

        Raises:
            OSError: The worker cannot be started or cannot accept the request.
        """
        if self._helper is None:
            self._helper = Helper(self._loop, NAME, serve, self._take)
        self._count += 1
        text = f"{self._count} {patience} {address} {path}"
        self._helper.send(text.encode("ascii"), fd)
        self._asked[self._count] = tell
        return self._count

    def forget(self, number: int) -> None:
        """Discard the result of a pending request."""
        self._asked.pop(number, None)

    def renew(self) -> None:
        """Kill an unresponsive worker and report None for all pending requests."""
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
        """Kill the worker and discard all pending requests."""
        self._asked.clear()
        if self._helper is not None:
            self._helper.close(waits=True)
            self._helper = None


# The worker process.


def serve(channel: _socket.socket) -> None:
    """Run each HTTP request in its own thread until the master closes the channel."""
    from _thread import stack_size
    from socket import socket

    drop_rights()  # after the imports: only root may be able to read the library
    stack_size(THREAD_BYTES)
    Client(channel, socket).run()


class Client:
    """Performs HTTP probe requests inside the worker process."""

    def __init__(self, channel: _socket.socket, socket_type: type[socket]) -> None:
        """Take the channel to the master and the socket class, imported while still privileged."""
        self._channel, self._socket_type = channel, socket_type
        self._open: dict[int, tuple[float, socket]] = {}  # deadline and socket by request ID

    def run(self) -> None:
        """Accept requests and enforce their timeouts until the master closes the channel."""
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
                try:  # noqa: SIM105  # contextlib is slow to import
                    sock.shutdown(_socket.SHUT_RDWR)  # the request's thread sees end of file
                except OSError:
                    pass  # the request has just finished

    def _ask(self, sock: socket, request: bytes, number: int) -> None:
        """Send one request and report the result to the master."""
        try:
            sock.sendall(request)
            with sock.makefile("rb") as response:
                finding = check_response(response.readline)
                is_late = bool(finding) and number not in self._open
                self._tell(number, "request timed out" if is_late else finding)
                # Read the body, or the server would log a broken pipe.
                sock.settimeout(BODY_TIMEOUT)
                while response.read1(READ_BYTES):
                    pass
        except OSError as error:
            is_late = number not in self._open or isinstance(error, TimeoutError)
            self._tell(number, "request timed out" if is_late else str(error) or repr(error))
        finally:
            self._open.pop(number, None)
            sock.close()

    def _tell(self, number: int, finding: str) -> None:
        """Send a result to the master, which uses only the first result of each request."""
        try:
            self._channel.sendmsg([f"{number} {finding}".encode("utf-8", "replace")])
        except ConnectionError:
            return  # the master is exiting or re-executing
