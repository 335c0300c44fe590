"""HTTP readiness and health probes.

The master connects from the daemon's network namespace (`notify.sockets`) and passes the connection
to a worker process that all HTTP probes share.
"""

from __future__ import annotations

import _socket
from time import monotonic

from lowsuper.core.base.units import SECOND
from lowsuper.notify.receive import sanitize_status
from lowsuper.notify.response import check_response
from lowsuper.notify.worker import ProbeWorker, drop_to_nobody

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from socket import socket

    from lowsuper.core.base.units import Ns
    from lowsuper.linux.loop import EventLoop

    ResultCallback = Callable[[str | None], None]
    """Receives "" on success, a reason on failure, or None if the worker has exited."""

NAME = "lowsuper-http"
MAX_REQUEST = 4096  # bytes per message to the worker
THREAD_BYTES = 256 * 1024
BODY_TIMEOUT = 0.25  # seconds; some servers wait for the client to close first
READ_BYTES = 64 * 1024
REQUEST = (
    "GET {path} HTTP/1.1\r\nHost: {host}\r\nAccept-Encoding: identity\r\n"
    "User-Agent: lowsuper\r\nConnection: close\r\n\r\n"
)


class HttpWorker:
    """Submits HTTP probe requests to a shared worker process, started on first use."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self._worker: ProbeWorker | None = None
        self._pending: dict[int, ResultCallback] = {}
        self._count = 0

    def submit(
        self, fd: int, address: str, path: str, timeout: Ns, on_result: ResultCallback
    ) -> int:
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
        if self._worker is None:
            self._worker = ProbeWorker(self._loop, NAME, serve, self._on_message)
        self._count += 1
        text = f"{self._count} {timeout} {address} {path}"
        self._worker.send(text.encode("ascii"), fd)
        self._pending[self._count] = on_result
        return self._count

    def cancel(self, request_id: int) -> None:
        """Discard the result of a pending request."""
        self._pending.pop(request_id, None)

    def reset(self) -> None:
        """Kill an unresponsive worker and report None for all pending requests."""
        if self._worker is not None:
            self._worker.close()
            self._on_message(b"")

    def _on_message(self, data: bytes) -> None:
        if data:
            request_id, _, finding = data.partition(b" ")
            on_result = self._pending.pop(int(request_id), None)
            if on_result is not None:
                on_result(sanitize_status(finding))
            return
        self._worker = None
        pending, self._pending = self._pending, {}
        for on_result in pending.values():
            on_result(None)

    def close(self) -> None:
        """Kill the worker and discard all pending requests."""
        self._pending.clear()
        if self._worker is not None:
            self._worker.close(waits=True)
            self._worker = None


# The worker process.


def serve(channel: _socket.socket) -> None:
    """Run each HTTP request in its own thread until the master closes the channel."""
    from _thread import stack_size
    from socket import socket

    drop_to_nobody()  # after the imports: only root may be able to read the library
    stack_size(THREAD_BYTES)
    HttpProbeClient(channel, socket).run()


class HttpProbeClient:
    """Performs HTTP probe requests inside the worker process."""

    def __init__(self, channel: _socket.socket, socket_type: type[socket]) -> None:
        """Take the channel to the master and the socket class, imported while still privileged."""
        self._channel, self._socket_type = channel, socket_type
        self._open: dict[int, tuple[float, socket]] = {}  # deadline and socket by request ID

    def run(self) -> None:
        """Accept requests and enforce their timeouts until the master closes the channel."""
        from _thread import start_new_thread

        while True:
            self._abort_expired()
            deadlines = [deadline for deadline, _ in tuple(self._open.values())]
            self._channel.settimeout(
                max(0.001, min(deadlines) - monotonic()) if deadlines else None
            )
            try:
                data, ancillary, _, _ = self._channel.recvmsg(MAX_REQUEST, _socket.CMSG_SPACE(4))
            except TimeoutError:
                continue
            if not data:
                return
            request_id, timeout, address, path = data.decode("ascii").split(" ", 3)
            sock = self._socket_type(fileno=memoryview(ancillary[0][2]).cast("i")[0])
            sock.settimeout(int(timeout) / SECOND)
            self._open[int(request_id)] = monotonic() + int(timeout) / SECOND, sock
            request = REQUEST.format(path=path, host=address.removesuffix(":80"))
            start_new_thread(self._request, (sock, request.encode(), int(request_id)))

    def _abort_expired(self) -> None:
        now = monotonic()
        for request_id, (deadline, sock) in tuple(self._open.items()):
            if deadline <= now:
                self._open.pop(request_id, None)
                try:  # noqa: SIM105  # contextlib is slow to import
                    sock.shutdown(_socket.SHUT_RDWR)  # the request's thread sees end of file
                except OSError:
                    pass  # the request has just finished

    def _request(self, sock: socket, request: bytes, request_id: int) -> None:
        """Send one request and report the result to the master."""
        try:
            sock.sendall(request)
            with sock.makefile("rb") as response:
                finding = check_response(response.readline)
                timed_out = bool(finding) and request_id not in self._open
                self._send_result(request_id, "request timed out" if timed_out else finding)
                # Read the body, or the server would log a broken pipe.
                sock.settimeout(BODY_TIMEOUT)
                while response.read1(READ_BYTES):
                    pass
        except OSError as error:
            timed_out = request_id not in self._open or isinstance(error, TimeoutError)
            self._send_result(
                request_id, "request timed out" if timed_out else str(error) or repr(error)
            )
        finally:
            self._open.pop(request_id, None)
            sock.close()

    def _send_result(self, request_id: int, finding: str) -> None:
        """Send a result to the master, which uses only the first result of each request."""
        try:
            self._channel.sendmsg([f"{request_id} {finding}".encode("utf-8", "replace")])
        except ConnectionError:
            return  # the master is exiting or re-executing
