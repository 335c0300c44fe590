"""The legion agent: an unprivileged process that runs the elections for a master.

    python -I -m lowsuper.legion.agent

Descriptor 3 is a SOCK_SEQPACKET socket to the master, 4 holds the configuration, and 5 is the
optional promise file. The agent opens its sockets and enters its sandbox before it reads from the
network.

It exits with status 0 after leaving all legions. If the master closes the socket, it exits
immediately with status 1; the guard then kills the daemons before their leases expire.
"""

from __future__ import annotations

import select
import signal
import socket
import sys
from errno import EAGAIN, ECONNRESET, EPIPE
from time import CLOCK_BOOTTIME

import prctl

from lowsuper.core.errors import LowsuperError
from lowsuper.legion import messages
from lowsuper.legion.cipher import spare_legacy
from lowsuper.legion.driver import ElectionDriver, now_boot
from lowsuper.legion.memory import Store
from lowsuper.legion.sandbox import confine
from lowsuper.legion.start import CHANNEL_FD, MEMORY_FD, ORDERS_FD, decode_orders
from lowsuper.legion.udp import UdpLegion
from lowsuper.linux import native

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.legion import Legion
    from lowsuper.core.record import Record
    from lowsuper.core.units import Ns
    from lowsuper.legion.start import Orders


MOST_WAITING = 256
"""Length of the send queue at which nonessential messages to the master are dropped."""

_HEARD_AT_ONCE = 16


class MasterGoneError(Exception):
    """The master has closed its end of the socket pair."""


class Channel:
    """The agent's socket to the master, with a bounded send queue."""

    def __init__(self, sock: socket.socket) -> None:
        """Wrap a nonblocking socket."""
        self._socket = sock
        self._waiting: dict[object, bytes] = {}
        self._counter = 0

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._socket.fileno()

    @property
    def has_waiting(self) -> bool:
        """Whether any messages are queued for sending."""
        return bool(self._waiting)

    def say(self, message: Record) -> None:
        """Send a message, or queue it if the socket is full.

        A lease, resignation or status replaces a queued message of the same type and legion. A full
        queue drops nonessential messages. The others are few, because a node with an unresponsive
        master resigns.
        """
        data = messages.encode(message)
        if not self._waiting and self._send(data):
            return
        key: object = self._counter
        self._counter += 1
        if isinstance(message, messages.Lease | messages.Resign | messages.View):
            key = (type(message), message.legion)
            self._waiting.pop(key, None)
        elif len(self._waiting) >= MOST_WAITING and _is_small_talk(message):
            return
        self._waiting[key] = data

    def flush(self) -> None:
        """Send queued messages until the socket is full."""
        for key, data in [*self._waiting.items()]:
            if not self._send(data):
                return
            del self._waiting[key]

    def _send(self, data: bytes) -> bool:
        try:
            self._socket.send(data)
        except OSError as error:
            if error.errno == EAGAIN:
                return False
            if error.errno in (EPIPE, ECONNRESET):
                raise MasterGoneError from None
            raise
        return True

    def hear(self) -> list[Record]:
        """Return a batch of messages received from the master."""
        heard = []
        for _ in range(_HEARD_AT_ONCE):
            try:
                data = self._socket.recv(messages.MESSAGE_MAX)
            except OSError as error:
                if error.errno == EAGAIN:
                    break
                if error.errno == ECONNRESET:
                    raise MasterGoneError from None
                raise
            if not data:
                raise MasterGoneError
            heard.append(messages.decode(data, messages.FROM_MASTER))
        return heard


def _is_small_talk(message: Record) -> bool:
    if isinstance(message, messages.Occurred):
        return message.event in ("node-joined", "node-left")
    return isinstance(message, messages.Told)


class Agent:
    """The agent's event loop, which handles master messages, network input and timers."""

    def __init__(self, channel: Channel, engines: dict[str, ElectionDriver]) -> None:
        """Create the epoll and timer descriptors; `drivers` is keyed by legion name."""
        self._channel, self._engines = channel, engines
        self._epoll = select.epoll()
        self._timer = native.timerfd_create(CLOCK_BOOTTIME)
        self._epoll.register(self._timer, select.EPOLLIN)
        self._events = select.EPOLLIN
        self._epoll.register(channel.fileno(), self._events)
        for engine in engines.values():
            self._epoll.register(engine.fileno(), select.EPOLLIN)

    def run(self) -> None:
        """Run until the node has left all legions and the master has been notified.

        Raises:
            MasterGoneError: The master closed the socket.
        """
        while self._engines:
            self._turn()
        self._channel.say(messages.Gone())
        while self._channel.has_waiting:
            self._wait()

    def _turn(self) -> None:
        engines = [*self._engines.items()]
        ready = self._wait(min(engine.next_wake() for _, engine in engines))
        for _, engine in engines:
            if engine.fileno() in ready:
                engine.take()
        now = now_boot()
        for name, engine in engines:
            engine.wake(now)
            if engine.is_over:
                self._epoll.unregister(engine.fileno())
                del self._engines[name]

    def _wait(self, until: Ns | None = None) -> set[int]:
        """Wait for events, service the master socket and return the other ready descriptors."""
        if until is not None:
            native.timerfd_settime(self._timer, max(1, until))  # 0 would disarm it
        events = select.EPOLLIN | (select.EPOLLOUT if self._channel.has_waiting else 0)
        if events != self._events:
            self._events = events
            self._epoll.modify(self._channel.fileno(), events)
        ready = dict(self._epoll.poll())
        told = ready.pop(self._channel.fileno(), 0)
        if told & ~select.EPOLLOUT:
            for message in self._channel.hear():
                self._pass(message)
        if told & select.EPOLLOUT:
            self._channel.flush()
        return set(ready)

    def _pass(self, message: Record) -> None:
        legion = getattr(message, "legion", None)
        for name, engine in self._engines.items():
            if legion in (None, name):
                engine.hear(message)


def read_orders() -> Orders:
    """Read the agent's configuration and close its descriptor."""
    with open(ORDERS_FD, "rb") as file:
        return decode_orders(file.read())


def make_engine(
    legion: Legion, orders: Orders, patience: Ns, channel: Channel, store: Store
) -> ElectionDriver:
    """Create the UDP or etcd driver for a legion."""
    if legion.etcd is not None:
        from lowsuper.legion.etcd import EtcdLegion  # slow to import

        return EtcdLegion(legion, orders.name, patience, channel.say)
    return UdpLegion(legion, orders.name, orders.pid, patience, say=channel.say, store=store)


def prepare(channel: Channel, orders: Orders) -> Agent:
    """Create the drivers and the event loop, then enter the sandbox.

    Raises:
        LowsuperError: Setup failed; the error has already been sent to the master.
    """
    spare_legacy(
        cipher for legion in orders.legions for cipher in (legion.cipher, legion.next_cipher)
    )
    store = Store(MEMORY_FD)
    engines = {}
    for legion, patience in zip(orders.legions, orders.patience, strict=True):
        try:
            engines[legion.name] = make_engine(legion, orders, patience, channel, store)
        except LowsuperError as error:
            channel.say(messages.Told(legion.name, str(error)))
            raise
    agent = Agent(channel, engines)
    threads = any(legion.etcd is not None for legion in orders.legions)

    def tell(problem: str) -> None:
        channel.say(messages.Told(orders.legions[0].name, f"agent sandbox: {problem}"))

    try:
        problems = confine(orders.uid, orders.gid, threads=threads)
    except LowsuperError as error:
        tell(str(error))
        raise
    for problem in problems:
        tell(problem)
    return agent


def main() -> int:
    """Run the agent and return its exit status."""
    # A terminal or service manager may signal every process. Only the master decides when the agent
    # stops.
    for signo in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signo, signal.SIG_IGN)
    native.close_all_but(0, 1, 2, CHANNEL_FD, ORDERS_FD, MEMORY_FD)
    orders = read_orders()
    sock = socket.socket(fileno=CHANNEL_FD)
    sock.setblocking(False)
    channel = Channel(sock)
    prctl.set_name("lowsuper-legion")
    try:
        prepare(channel, orders).run()
    except (MasterGoneError, LowsuperError):
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
