"""The sockets at which statistics are served: one page to whoever connects, and that was it.

The master waits for no client. A page is rendered a few daemons at a time, with turns of the loop
in between, and once for all who wait for it; what a client does not take at once is kept for it.
Clients are bounded in number, where a new one takes the place of the oldest, and in time.
"""

from __future__ import annotations

import _socket
import os
from errno import EADDRINUSE
from time import CLOCK_BOOTTIME, clock_gettime_ns, monotonic_ns, time_ns

from lowsuper.core.errors import KernelError
from lowsuper.core.units import SECOND, Ns
from lowsuper.core.values import Endpoint
from lowsuper.linux.listener import Entrance, Listener, close_each, is_inherited
from lowsuper.linux.loop import READ, WRITE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from typing import Protocol

    from lowsuper.core.handover import SavedPort
    from lowsuper.core.history import Chronicle
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.legion.messages import View
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.loop import Loop
    from lowsuper.stats.pages import Page

    class Runs(Protocol):
        """What is asked of the daemons that run: see `master.daemons`."""

        def leaf_of(self, name: str) -> str | None:
            """Return the directory of a daemon's cgroup; None: it has none."""

        def status_of(self, name: str) -> str | None:
            """Return what a daemon last told of its status; None: nothing."""

    class Master(Protocol):
        """What is asked of the master: see `master.process`."""

        @property
        def runs(self) -> Runs:
            """The daemons that run."""

        def next_run(self, name: str) -> Ns | None:
            """Return when a daemon runs next, CLOCK_REALTIME; None: at no certain time."""

        @property
        def chronicles(self) -> Mapping[str, Chronicle]:
            """What has become of each daemon."""

        @property
        def legions(self) -> Mapping[str, View]:
            """What is known of each legion."""

        @property
        def instance_name(self) -> str:
            """The name by which others find this master."""


MOST = 32  # clients of an address
PATIENCE: Ns = Ns(10 * SECOND)  # from the connection to the end
BUDGET: Ns = Ns(500_000)  # of one turn
AT_ONCE = 8  # daemons between two looks at the clock
LONGEST_REQUEST = 8192
LONGEST_REST = 64 * 1024  # of what a client sends on
SEND = _socket.MSG_DONTWAIT | _socket.MSG_NOSIGNAL


class Client:
    """Somebody who wants a page."""

    __slots__ = ("data", "deadline", "is_done", "is_head", "out", "socket", "taken")

    def __init__(self, socket: _socket.socket, deadline: Ns) -> None:
        """Begin with what was accepted."""
        self.socket, self.deadline = socket, deadline
        self.data = b""  # the request
        self.out = memoryview(b"")
        self.is_head = False  # it asks for the header alone
        self.is_done = False  # all was sent; it has to close
        self.taken = 0  # bytes that came when nothing was asked any more


class Port:
    """One address, its page and its clients."""

    def __init__(
        self, loop: Loop, key: str, views: Callable[[Page], Iterator[bytes | None]]
    ) -> None:
        """Begin without a client; `open` and `serve_as` come next.

        Args:
            loop: tells of clients.
            key: of timers of the loop, for this object alone.
            views: fills a page, a few daemons at a time, and gives the whole at last.
        """
        self._loop, self._key, self._views = loop, key, views
        self._entrance: Entrance
        self._timer, self._turn = f"{key}\0clients", f"{key}\0page"  # no daemon has such a name
        self._clients: dict[int, Client] = {}  # the oldest first
        self._line: list[int] = []  # those that wait for the page
        self._job: Iterator[bytes | None] | None = None
        self._page: Page
        self._http = False

    def open(
        self, watcher: Watcher, say: Callable[[str], None], listen: Callable[[], Listener]
    ) -> None:
        """Let clients in.

        Args:
            watcher: tells when somebody removes a socket file.
            say: tells the operator a line.
            listen: makes the socket, again if need be; clients that are here stay.

        Raises:
            KernelError: of `listen`.
        """
        self._entrance = Entrance(
            self._loop, watcher, say, key=self._key, listen=listen, take=self._take
        )

    def serve_as(self, page: Page, *, http: bool) -> None:
        """Serve this page from now on."""
        self._page, self._http = page, http
        if self._job is not None:
            self._job = self._views(page)

    def close(self) -> None:
        """Let go of all."""
        for fd in list(self._clients):
            self._drop(fd)
        for key in (self._timer, self._turn):
            self._loop.cancel_timer(key)
        self._entrance.close()

    # Clients.

    def _take(self, socket: _socket.socket) -> None:
        if len(self._clients) >= MOST:
            self._drop(next(iter(self._clients)))
        fd = socket.fileno()
        deadline = Ns(self._loop.now() + PATIENCE)
        if not self._clients:
            self._loop.set_timer(self._timer, deadline, self._on_deadline)
        self._clients[fd] = Client(socket, deadline)
        if self._http:
            self._loop.watch(fd, READ, lambda: self._read(fd))
        else:
            self._queue(fd)

    def _drop(self, fd: int) -> None:
        client = self._clients.pop(fd)
        self._loop.unwatch(fd)
        client.socket.close()
        if not self._clients:
            self._loop.cancel_timer(self._timer)

    def _on_deadline(self) -> None:
        now = self._loop.now()
        for fd, client in list(self._clients.items()):
            if client.deadline > now:
                self._loop.set_timer(self._timer, client.deadline, self._on_deadline)
                return
            self._drop(fd)

    def _read(self, fd: int) -> None:
        """Take a request; what it asks for makes no difference, but that there is an end of it."""
        client = self._clients[fd]
        try:
            data = client.socket.recv(LONGEST_REQUEST)
        except BlockingIOError:
            return
        except OSError:
            self._drop(fd)
            return
        client.data += data
        if not client.data:
            self._drop(fd)
            return
        ends = b"\r\n\r\n" in client.data or b"\n\n" in client.data
        if ends or not data or len(client.data) >= LONGEST_REQUEST:
            client.is_head = client.data.startswith(b"HEAD ")
            client.data = b""
            self._loop.unwatch(fd)
            self._queue(fd)

    # The page.

    def _queue(self, fd: int) -> None:
        """Have a client wait for the page; until then nothing is heard of it."""
        self._line.append(fd)
        if self._job is None:
            self._job = self._views(self._page)
            self._loop.set_timer(self._turn, self._loop.now(), self._render)

    def _render(self) -> None:
        """Go on with the page for one turn; if it cannot be made, nobody waits for it any more."""
        assert self._job is not None
        end = monotonic_ns() + BUDGET
        try:
            while (whole := next(self._job)) is None:
                if monotonic_ns() >= end:
                    self._loop.set_timer(self._turn, self._loop.now(), self._render)
                    return
        except Exception:
            self._job = None
            line, self._line = self._line, []
            for fd in {*line} & self._clients.keys():
                self._drop(fd)
            raise
        self._job = None
        self._give(whole)

    def _give(self, whole: bytes) -> None:
        header = self._format_header(len(whole)) if self._http else b""
        full = header + whole
        line, self._line = self._line, []
        for fd in line:
            # Race: it was dropped, and perhaps another has its number and is in line, too.
            client = self._clients.get(fd)
            if client is not None and not client.out and not client.is_done:
                client.out = memoryview(header if client.is_head else full)
                self._loop.unwatch(fd)
                self._loop.watch(fd, WRITE, lambda fd=fd: self._write(fd))  # type: ignore[misc]

    def _format_header(self, length: int) -> bytes:
        everybody = "Access-Control-Allow-Origin: *\r\n" if self._page.for_all else ""
        return (
            f"HTTP/1.0 200 OK\r\nConnection: close\r\n{everybody}"
            f"Content-Type: {self._page.content_type}\r\nContent-Length: {length}\r\n\r\n"
        ).encode()

    def _write(self, fd: int) -> None:
        client = self._clients[fd]
        try:
            client.out = client.out[client.socket.send(client.out, SEND) :]
            if client.out:
                return
            # A close would take back what is on its way, if the client had sent something that
            # was not read: it has to see the end and close itself.
            client.is_done = True
            client.socket.shutdown(_socket.SHUT_WR)
        except BlockingIOError:
            return
        except OSError:
            self._drop(fd)
            return
        self._loop.unwatch(fd)
        self._loop.watch(fd, READ, lambda: self._drain(fd))

    def _drain(self, fd: int) -> None:
        client = self._clients[fd]
        try:
            data = client.socket.recv(LONGEST_REQUEST)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        client.taken += len(data)
        if not data or client.taken > LONGEST_REST:
            self._drop(fd)


class Stats:
    """All that is served of statistics."""

    def __init__(
        self,
        loop: Loop,
        master: Master,
        supervisor: Callable[[], Supervisor],
        watcher: Watcher,
        say: Callable[[str], None],
    ) -> None:
        """Begin with nothing.

        Args:
            loop: tells of clients.
            master: where it comes from.
            supervisor: returns where the states are.
            watcher: tells when somebody removes a socket file.
            say: tells the operator a line.
        """
        self._loop, self._master, self._supervisor = loop, master, supervisor
        self._watcher, self._say = watcher, say
        self._owner = -1, -1
        self._ports: dict[str, tuple[Endpoint, int | None, Port]] = {}

    def use(self, spec: MasterSpec, owner: tuple[int, int] = (-1, -1)) -> None:
        """Serve what a configuration asks for, and no more.

        Args:
            spec: the configuration.
            owner: user and group of socket files; -1: who makes them.

        Raises:
            KernelError: an address cannot be had; the one of before is still served.
        """
        self._owner = owner
        for option, endpoint in (("stats", spec.stats), ("metrics", spec.metrics)):
            before = self._ports.get(option)
            if endpoint is None:
                if before is not None:
                    self._close(option)
                continue
            if before is None or before[:2] != (endpoint, spec.socket_mode):
                self._replace(option, endpoint, spec.socket_mode)
            self._choose_page(option, spec)

    def _choose_page(self, option: str, spec: MasterSpec) -> None:
        # Before privileges are dropped: the user may not be allowed to read the library.
        from lowsuper.stats.pages import JsonPage, MetricsPage

        port = self._ports[option][2]
        if option == "stats":
            port.serve_as(JsonPage(minified=spec.stats_minified), http=spec.stats_http)
        else:
            port.serve_as(MetricsPage(), http=True)

    def hand_over(self) -> dict[str, SavedPort]:
        """Return the bound addresses, which after a failed reload are not the configured ones."""
        return {
            option: (endpoint.text, endpoint.kind, endpoint.host, endpoint.port, mode)
            for option, (endpoint, mode, _) in self._ports.items()
        }

    def resume(
        self, spec: MasterSpec, owner: tuple[int, int], saved: Mapping[str, SavedPort]
    ) -> None:
        """Serve on the inherited sockets. The arguments are those of `use`, and the addresses."""
        self._owner = owner
        for option, configured in (("stats", spec.stats), ("metrics", spec.metrics)):
            endpoint, mode = configured, spec.socket_mode
            if option in saved:
                endpoint, mode = Endpoint(*saved[option][:4]), saved[option][4]
            if endpoint is not None and is_inherited(endpoint):
                self._replace(option, endpoint, mode)
                self._choose_page(option, spec)

    def _replace(self, option: str, endpoint: Endpoint, mode: int | None) -> None:
        """Listen at another address in place of the one of before."""
        before = self._ports.get(option)
        try:
            port = self._open(option, endpoint, mode)
        except KernelError as error:
            if before is None or error.errno != EADDRINUSE or not may_clash(before[0], endpoint):
                raise
            self._close(option)
            try:
                port = self._open(option, endpoint, mode)
            except KernelError:
                self._ports[option] = *before[:2], self._open(option, *before[:2])
                raise
        if option in self._ports:
            self._close(option)
        self._ports[option] = endpoint, mode, port

    def _open(self, option: str, endpoint: Endpoint, mode: int | None) -> Port:
        port = Port(self._loop, f"{option} {endpoint.text}", self._fill)
        port.open(self._watcher, self._say, lambda: Listener(option, endpoint, mode, self._owner))
        return port

    def _fill(self, page: Page) -> Iterator[bytes | None]:
        """Fill a page, a few daemons at a time, and give the whole at last."""
        from lowsuper.control.describe import Place
        from lowsuper.core.master import find_waiting
        from lowsuper.stats.pages import Instance, View, describe_legion

        supervisor, master = self._supervisor(), self._master
        waiting = find_waiting(supervisor.spec, supervisor.master)
        specs = supervisor.specs
        for number, name in enumerate(list(supervisor.states)):
            spec, state = specs.get(name), supervisor.states.get(name)
            if spec is None or state is None:
                continue  # a reload has taken it away meanwhile
            place = Place(
                name in waiting,
                master.runs.leaf_of(name),
                master.runs.status_of(name),
                next_run=master.next_run(name),
            )
            page.add(View(spec, state, master.chronicles.get(name), place))
            if number % AT_ONCE == AT_ONCE - 1:
                yield None
        now, spec_of_all = supervisor.master, supervisor.spec
        boot = clock_gettime_ns(CLOCK_BOOTTIME)
        yield page.finish(
            Instance(
                name=master.instance_name,
                pid=os.getpid(),
                uid=os.getuid(),
                gid=os.getgid(),
                cwd=find_directory(),
                files=spec_of_all.files,
                phase=now.phase,
                since=now.since,
                now=Ns(monotonic_ns()),
                time=Ns(time_ns()),
                legions=tuple(
                    describe_legion(legion, master.legions.get(legion.name), boot, Ns(time_ns()))
                    for legion in spec_of_all.legions
                ),
            )
        )

    def close(self) -> None:
        """Serve nothing."""
        close_each(self._close, list(self._ports))

    def _close(self, option: str) -> None:
        self._ports.pop(option)[2].close()


def may_clash(one: Endpoint, other: Endpoint) -> bool:
    """Tell whether two addresses may be the same, or one be part of the other, as :80 is."""
    if one.port or other.port:
        return one.port == other.port
    return (one.kind, one.host) == (other.kind, other.host)


def find_directory() -> str:
    """Return the working directory; "" where it is gone or out of reach."""
    try:
        return os.getcwd()
    except OSError:
        return ""
