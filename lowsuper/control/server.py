"""The non-blocking control socket server.

All connections share a separate epoll instance, which the event loop watches as one descriptor.
They also share a time budget per loop iteration, so clients cannot delay supervision. A response is
a generator that advances only after its previous chunk was sent. A slow client therefore holds one
connection slot and at most one chunk.

The number of connections (total and per user), the request size and the event buffer are all
limited. Ancillary data is never read, so the kernel closes any descriptors that a client sends.

The request handlers are in `control.handlers`.
"""

from __future__ import annotations

import _socket
import os
import select
from collections import deque
from time import monotonic_ns, time

from lowsuper.control.describe import seconds
from lowsuper.control.protocol import (
    BAD_REQUEST,
    FAILED,
    LONGEST_LINE,
    NOT_PERMITTED,
    TOO_MANY,
    RequestError,
    parse_request,
    quote,
    refusal,
)
from lowsuper.control.rights import Peer, identify
from lowsuper.core.errors import LowsuperError
from lowsuper.core.jsonline import decode, encode
from lowsuper.core.units import SECOND
from lowsuper.linux.kept import Kept
from lowsuper.linux.loop import READ
from lowsuper.linux.native import move_high

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Protocol

    from lowsuper.control.protocol import Request
    from lowsuper.control.rights import Rights
    from lowsuper.core.handover import SavedClient, SavedProgress
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.loop import Loop

    Job = Iterator[bytes | int]
    """A generator of response chunks, which may also yield `PARK`, `LATER` or `FORWARD`."""

    class Answers(Protocol):
        """The interface through which the server dispatches requests."""

        @property
        def is_settled(self) -> bool:
            """Whether the supervisor has processed all queued events."""

        def begin(self, request: Request, connection: Connection) -> Job:
            """Return the job that generates the response to a request."""

        def pass_on(self, connection: _socket.socket, peer: Peer, data: bytes) -> None:
            """Forward a connection to another process. The caller still closes its own copy.

            `data` is the input that has been read but not yet handled.
            """


PARK, LATER, PASS = 0, 1, 2
"""Values that a job can yield instead of a chunk.

`PARK` suspends the job until `wake` is called. `LATER` suspends it until the supervisor has
processed all queued events. `FORWARD` passes the connection to another process.
"""

MOST = 256
RESERVED = 8  # connection slots
MOST_OF_USER = 32  # does not apply to root
BUDGET: Ns = 500_000  # per loop iteration; at most half is spent on reading
READ_BYTES = 16 * 1024
PIECE = 64 * 1024  # bytes sent to one client before serving the others
OUT, HANGUP = select.EPOLLOUT, select.EPOLLHUP | select.EPOLLERR
SEND = _socket.MSG_DONTWAIT | _socket.MSG_NOSIGNAL
HELLO = b'{"do":"hello"}\n'  # replaces a pending `reexec` request after the exec
KEY = "control\0"  # the NUL prevents a clash with a daemon name


class Connection:
    """A client's socket, buffers and current request."""

    __slots__ = (
        "_server", "data", "ends", "fd", "is_parked", "is_waiting", "is_woken", "job", "line",
        "mask", "out", "peer", "pending", "since", "socket",
    )  # fmt: skip

    def __init__(self, server: Server, socket: _socket.socket, peer: Peer, data: bytes) -> None:
        """Wrap a client socket. `data` is input that has already been read."""
        self._server = server
        self.socket, self.fd, self.peer = socket, socket.fileno(), peer
        self.data = bytearray(data)
        self.line = b""  # the current request
        self.out: deque[bytes | memoryview] = deque()
        self.job: Job | None = None
        self.since: Ns = 0  # when the current request started
        self.pending: dict[str, RunId] | None = None  # the daemons that `wait` still waits for
        self.is_parked = False  # the job is suspended until `wake` is called
        self.is_woken = False  # `wake` was called while the job was not suspended
        self.is_waiting = False  # the job is in the run queue or deferred
        self.ends = False  # close the connection when all output is sent
        self.mask = READ

    def park(self) -> None:
        """Suspend the job until `wake` is called."""
        if self.is_woken:
            # Race: `wake` was called after the job checked its condition.
            self.is_woken = False
            self._server.put_in_line(self)
        else:
            self.is_parked = True

    def wake(self) -> None:
        """Schedule the suspended job to resume."""
        if self.is_parked:
            self.is_parked = False
            self._server.put_in_line(self)
        else:
            self.is_woken = True


class Server:
    """Serves control connections. The caller owns the listening socket."""

    def __init__(self, loop: Loop, answers: Answers, rights: Callable[[], Rights]) -> None:
        """Register with the event loop. `permissions` returns the current access rules."""
        self._loop, self._answers, self._rights = loop, answers, rights
        self._connections: dict[int, Connection] = {}
        self._users: dict[int, int] = {}  # connection count by uid
        self._line: deque[Connection] = deque()  # jobs that are ready to run
        self._later: list[Connection] = []  # jobs that yielded LATER
        self._wake_fd = move_high(os.eventfd(1, os.EFD_CLOEXEC | os.EFD_NONBLOCK))
        self._is_awake = False
        self._epoll = select.epoll(flags=select.EPOLL_CLOEXEC)
        high = move_high(os.dup(self._epoll.fileno()))
        self._epoll.close()
        self._epoll = select.epoll.fromfd(high)
        self._most = min(MOST, _open_limit() // 4)
        loop.watch(self._epoll.fileno(), READ, self._serve, orders=True)

    # Connections.

    def greet(self, client: _socket.socket) -> None:
        """Take ownership of a new connection, and serve it or reject it with an error."""
        try:
            peer = identify(client, self._rights())
        except OSError:  # the client has disconnected
            client.close()
            return
        problem = self._judge(peer)
        if problem is not None:
            _send_last(client, refusal(problem))
            client.close()
            return
        self.take(client, peer)

    def is_about_to_have_room(self) -> bool:
        """Return whether the server is full but will drop a disconnected client shortly."""
        if len(self._connections) < self._most - RESERVED:
            return False
        return any(mask & HANGUP for _, mask in self._epoll.poll(0, MOST))

    def _judge(self, peer: Peer) -> RequestError | None:
        """Return the error with which to reject a client, or None to accept it."""
        if peer.verbs is not None and not peer.verbs:
            return RequestError(NOT_PERMITTED, _not_permitted(peer))
        most = self._most if peer.uid == 0 else self._most - RESERVED
        if len(self._connections) >= most or (
            peer.uid != 0 and self._users.get(peer.uid, 0) >= MOST_OF_USER
        ):
            return RequestError(TOO_MANY, "too many connections; close some or try again later")
        return None

    def take(self, socket: _socket.socket, peer: Peer, data: bytes = b"") -> None:
        """Take ownership of a non-blocking client socket and start serving it.

        `data` is input that another process has already read from the socket.
        """
        connection = Connection(self, socket, peer, data)
        self._epoll.register(connection.fd, READ)
        self._connections[connection.fd] = connection
        self._users[peer.uid] = self._users.get(peer.uid, 0) + 1
        if data:
            self._read_requests(connection)
            self._stay_awake()

    def drop(self, connection: Connection) -> None:
        """Close a connection and cancel its current request."""
        if self._connections.pop(connection.fd, None) is None:
            return
        try:  # noqa: SIM105  # contextlib is slow to import
            self._epoll.unregister(connection.fd)
        except OSError:
            pass  # closing the socket also unregisters it
        connection.job = None  # finalizes the generator, which releases its resources
        connection.is_parked = False
        connection.socket.close()
        uid = connection.peer.uid
        self._users[uid] -= 1
        if not self._users[uid]:
            del self._users[uid]

    def close(self) -> None:
        """Send pending output without blocking, then close all connections."""
        for connection in list(self._connections.values()):
            self._write(connection)
            self.drop(connection)
        self._loop.unwatch(self._epoll.fileno())
        self._epoll.close()
        os.close(self._wake_fd)

    # Re-exec; see `master.reexec`.

    def hand_over(self, *, at_once: bool = False) -> list[SavedClient] | None:
        """Return the clients and their pending requests, or None if a response is incomplete.

        After the re-exec, the master repeats each pending request. A client that follows a log is
        disconnected. With `force`, so is a client that has received only part of a response.
        """
        found: list[SavedClient] = []
        for connection in self._connections.values():
            saved = _save_client(connection)
            if saved is not None:
                found.append(saved)
            elif not at_once and not _follows_log(connection):
                return None
        return found

    def prepare_exec(self) -> None:
        """Disconnect the clients that are not handed over, which terminates their workers."""
        for connection in list(self._connections.values()):
            if _save_client(connection) is None:
                self.drop(connection)

    def resume(self, saved: SavedClient) -> None:
        """Continue serving a client inherited across a re-exec."""
        fd, data, progress = saved
        client = _socket.socket(fileno=fd)
        client.setblocking(False)
        try:
            peer = identify(client, self._rights())
        except OSError:  # the client has disconnected
            client.close()
            return
        self.take(client, peer, data.encode("latin-1"))
        connection = self._connections.get(fd)
        if connection is None:
            return
        connection.pending = progress.get("pending")
        if progress.get("unsent"):
            connection.out.append(progress["unsent"].encode("latin-1"))
            self._watch(connection, connection.mask | OUT)
        if progress.get("subscribed") and connection.job is not None:
            try:
                # Subscribe before anything happens, and discard the second acknowledgement.
                next(filter(None, connection.job))
            except RequestError:  # a reload has removed the daemon or the permission
                self.drop(connection)

    # Scheduling.

    def put_in_line(self, connection: Connection) -> None:
        """Add a connection's job to the run queue."""
        if not connection.is_waiting and connection.job is not None:
            connection.is_waiting = True
            self._line.append(connection)
            self._stay_awake()

    def _stay_awake(self) -> None:
        """Ensure that the next loop iteration calls the server even without socket activity."""
        if not self._is_awake:
            self._epoll.register(self._wake_fd, READ)
            self._is_awake = True

    def _serve(self) -> None:
        """Handle socket events and run jobs until this iteration's time budget is spent."""
        begin = now = monotonic_ns()
        if self._later and self._answers.is_settled:
            self._line.extend(self._later)
            self._later.clear()
        for fd, mask in self._epoll.poll(0, 64):
            connection = self._connections.get(fd)
            if connection is not None:
                self._attempt(self._on_ready, connection, mask)
                now = monotonic_ns()
                if now - begin > BUDGET // 2:
                    break
        while self._line and now - begin < BUDGET:
            connection = self._line.popleft()
            connection.is_waiting = False
            self._attempt(self._go_on, connection)
            now = monotonic_ns()
        if self._is_awake and not self._line and not self._later:
            self._epoll.unregister(self._wake_fd)
            self._is_awake = False

    def _attempt(self, step: Callable[..., None], connection: Connection, *more: int) -> None:
        """Run `step` for a connection, and close the connection if it fails."""
        if not self._loop.attempt(step, connection, *more):
            self.drop(connection)

    def _on_ready(self, connection: Connection, mask: int) -> None:
        if mask & OUT and not self._write(connection):
            return
        if mask & READ and connection.mask & READ:
            self._read(connection)
        elif mask & HANGUP:
            self.drop(connection)

    def _read(self, connection: Connection) -> None:
        if connection.job is not None or connection.ends:
            self._watch(connection, connection.mask & ~READ)  # until the response is complete
            return
        try:
            data = connection.socket.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self.drop(connection)
            return
        if not data:
            connection.ends = True
            self._finish(connection)
            return
        connection.data += data
        self._read_requests(connection)

    def _read_requests(self, connection: Connection) -> None:
        """Start a job for the next request if a complete line is buffered."""
        data = connection.data
        if connection.job is not None or connection.ends:
            return
        if data[:1].isspace():
            data[:] = data.lstrip()  # empty lines
        end = data.find(b"\n", 0, LONGEST_LINE)
        if end >= 0:
            connection.line = bytes(data[: end + 1])
            del data[: end + 1]
            connection.job, connection.since = self._answer(connection), monotonic_ns()
            self.put_in_line(connection)
        elif len(data) >= LONGEST_LINE:
            why = f"request is too long (maximum {LONGEST_LINE} bytes)"
            connection.out.append(refusal(RequestError(BAD_REQUEST, why)))
            connection.ends = True
            data.clear()
            self._write(connection)

    def _answer(self, connection: Connection) -> Job:
        """Parse, authorize and handle a request, all within the job's time budget."""
        request = parse_request(connection.line)
        if not connection.peer.permits(request.verb):
            raise RequestError(NOT_PERMITTED, _not_permitted(connection.peer, request.verb))
        yield from self._answers.begin(request, connection)

    def _go_on(self, connection: Connection) -> None:
        """Advance a connection's job by one chunk."""
        job = connection.job
        if job is None:
            return
        try:
            piece = next(job)
        except StopIteration:
            self._end_job(connection)
            return
        except RequestError as error:
            connection.out.append(refusal(error))
            self._end_job(connection)
            return
        except (LowsuperError, OSError, ImportError) as error:  # imports can fail in a jail
            connection.out.append(refusal(RequestError(FAILED, str(error))))
            self._end_job(connection)
            return
        if isinstance(piece, bytes):
            if piece:
                connection.out.append(piece)
            if self._write(connection) and not connection.out:
                self.put_in_line(connection)
        elif piece == PARK:
            connection.park()
        elif piece == LATER:
            connection.is_waiting = True
            self._later.append(connection)
        else:
            self._pass(connection)

    def _end_job(self, connection: Connection) -> None:
        connection.job = connection.pending = None
        if not self._write(connection):
            return
        self._read_requests(connection)
        if connection.job is None:
            self._finish(connection)

    def _finish(self, connection: Connection) -> None:
        """Resume reading, or finish closing the connection once its output is sent."""
        if not connection.ends:
            self._watch(connection, connection.mask | READ)
        elif not connection.out and connection.job is None:
            self.drop(connection)
        else:
            self._watch(connection, connection.mask & ~READ)

    def _write(self, connection: Connection) -> bool:
        """Send buffered output; return False if the connection was closed."""
        out = connection.out
        while out:
            piece = out[0]
            try:
                sent = connection.socket.send(piece[:PIECE], SEND)
            except BlockingIOError:
                self._watch(connection, connection.mask | OUT)
                return True
            except OSError:
                self.drop(connection)
                return False
            if sent == len(piece):
                out.popleft()
                continue
            out[0] = memoryview(piece)[sent:]
            self._watch(connection, connection.mask | OUT)
            return True
        if connection.mask & OUT:
            self._watch(connection, connection.mask & ~OUT)
            if connection.job is not None and not connection.is_parked:
                self.put_in_line(connection)
        if connection.ends and connection.job is None:
            self.drop(connection)
            return False
        return True

    def _watch(self, connection: Connection, mask: int) -> None:
        if mask != connection.mask:
            self._epoll.modify(connection.fd, mask)
            connection.mask = mask

    def _pass(self, connection: Connection) -> None:
        """Forward a connection, including its current request, to another process."""
        connection.job = None
        try:
            data = connection.line + connection.data
            self._answers.pass_on(connection.socket, connection.peer, data)
        except RequestError as error:
            connection.out.append(refusal(error))
            connection.ends = True
            self._write(connection)
        else:
            self.drop(connection)


def _save_client(connection: Connection) -> SavedClient | None:
    """Return a client's state, or None if its request cannot continue after a re-exec."""
    progress: SavedProgress = {"unsent": b"".join(connection.out).decode("latin-1")}
    line = b""
    if connection.job is not None:
        if not connection.is_parked and connection.pending is None:
            return None
        line, request = connection.line, parse_request(connection.line)
        if request.verb == "reexec":
            line = HELLO
        elif request.verb == "events":
            progress["subscribed"] = True
        elif request.verb == "wait" and connection.pending is not None:
            progress["pending"] = connection.pending
            if request.timeout is not None:
                left = max(0, request.timeout - (monotonic_ns() - connection.since))
                line = f"{encode(decode(line.decode()) | {'timeout': left / SECOND})}\n".encode()
        elif not (request.verb == "shutdown" and request.watch):
            return None
    return Kept(connection.fd), (line + connection.data).decode("latin-1"), progress


def _follows_log(connection: Connection) -> bool:
    return connection.is_parked and parse_request(connection.line).follow


def stamp(now: Ns) -> dict[str, object]:
    """Return the monotonic and wall-clock timestamp fields of a response or event."""
    return {"monotonic": seconds(now), "time": round(time(), 6)}


def _not_permitted(peer: Peer, verb: str = "") -> str:
    what = f"run {quote(verb)}" if verb else "use the control socket"
    return f"uid {peer.uid} is not permitted to {what}; see control-allow"


def _send_last(socket: _socket.socket, line: bytes) -> None:
    """Send an error to a rejected client, ignoring any failure."""
    try:
        socket.send(line, SEND)
    except OSError:
        return


def _open_limit() -> int:
    import resource

    soft: int = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return 1 << 20 if soft < 0 else soft
