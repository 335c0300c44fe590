"""The legion agent: an unprivileged process that runs the elections for a master.

    python -I -m lowsuper.legion.agent

Descriptor 3 is a SOCK_SEQPACKET socket to the master, 4 holds the configuration, and 5 is the
optional promise file. The agent opens its sockets and enters its sandbox before it reads from the
network.

It exits with status 0 after leaving all legions. If the master closes the socket, it exits
immediately with status 1; the guard then kills the daemons before their leases expire.
"""

from __future__ import annotations

import fcntl
import select
import signal
import socket
import sys
from errno import EAGAIN, ECONNRESET, EPIPE
from time import CLOCK_BOOTTIME

from lowsuper.core.base.errors import LowsuperError
from lowsuper.legion import messages
from lowsuper.legion.agent_config import CHANNEL_FD, CONFIG_FD, PROMISE_FD, decode_config
from lowsuper.legion.driver import ElectionDriver, now_boot
from lowsuper.legion.promises import PromiseFile
from lowsuper.legion.sandbox import SIOCOUTQ, confine
from lowsuper.legion.udp.cipher import disable_unused_legacy_provider
from lowsuper.legion.udp.driver import UdpDriver
from lowsuper.legion.udp.socket import is_tied_to_link
from lowsuper.linux import native
lazy from lowsuper.core.base.record import Record
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.core.spec.legion import LegionSpec
lazy from lowsuper.legion.agent_config import AgentConfig
lazy from lowsuper.legion.etcd.driver import EtcdDriver

MAX_QUEUED = 256
"""Length of the send queue at which nonessential messages to the master are dropped."""

_MESSAGE_BATCH = 16

_FIRST_UNPRIVILEGED_PORT = 1024


class MasterGoneError(Exception):
    """The master has closed its end of the socket pair."""


class MasterChannel:
    """The agent's socket to the master, with a bounded send queue."""

    def __init__(self, sock: socket.socket) -> None:
        """Wrap a nonblocking socket."""
        self._socket = sock
        self._queued: dict[object, bytes] = {}
        self._counter = 0
        self._unread_since: Ns = 0

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._socket.fileno()

    @property
    def has_queued(self) -> bool:
        """Whether any messages are queued for sending."""
        return bool(self._queued)

    def measure_silence(self, now: Ns) -> Ns:
        """Return for how long the master has had unread messages, as far as these calls show."""
        if self._unread_since and not any(fcntl.ioctl(self._socket, SIOCOUTQ, bytes(4))):
            self._unread_since = 0
        return now - self._unread_since if self._unread_since else 0

    def send(self, message: Record) -> None:
        """Send a message, or queue it if the socket is full.

        A lease, resignation or status replaces a queued message of the same type and legion. A full
        queue drops nonessential messages. The others are few, because a node with an unresponsive
        master resigns.
        """
        data = messages.encode(message)
        if not self._queued and self._send(data):
            return
        key: object = self._counter
        self._counter += 1
        if isinstance(message, messages.Lease | messages.Resign | messages.LegionStatus):
            key = (type(message), message.legion)
            self._queued.pop(key, None)
        elif len(self._queued) >= MAX_QUEUED and _is_droppable(message):
            return
        self._queued[key] = data

    def flush(self) -> None:
        """Send queued messages until the socket is full."""
        for key, data in [*self._queued.items()]:
            if not self._send(data):
                return
            del self._queued[key]

    def _send(self, data: bytes) -> bool:
        try:
            self._socket.send(data)
        except OSError as error:
            if error.errno == EAGAIN:
                return False
            if error.errno in (EPIPE, ECONNRESET):
                raise MasterGoneError from None
            raise
        self._unread_since = self._unread_since or now_boot()
        return True

    def receive(self) -> list[Record]:
        """Return a batch of messages received from the master."""
        received = []
        for _ in range(_MESSAGE_BATCH):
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
            received.append(messages.decode(data, messages.FROM_MASTER))
        return received


def _is_droppable(message: Record) -> bool:
    if isinstance(message, messages.LegionEvent):
        return message.event in ("node-joined", "node-left")
    return isinstance(message, messages.LogMessage)


class Agent:
    """The agent's event loop, which handles master messages, network input and timers."""

    def __init__(self, channel: MasterChannel, drivers: dict[str, ElectionDriver]) -> None:
        """Create the epoll and timer descriptors; `drivers` is keyed by legion name."""
        self._channel = channel
        self._drivers = drivers
        self._epoll = select.epoll()
        self._timer = native.timerfd_create(CLOCK_BOOTTIME)
        self._epoll.register(self._timer, select.EPOLLIN)
        self._events = select.EPOLLIN
        self._epoll.register(channel.fileno(), self._events)
        for driver in drivers.values():
            self._epoll.register(driver.fileno(), select.EPOLLIN)

    def run(self, *, awaits_join: bool = False) -> None:
        """Run until the node has left all legions and the master has been notified.

        Raises:
            MasterGoneError: The master closed the socket.
        """
        for driver in self._drivers.values():
            driver.awaits_join = awaits_join
        while self._drivers:
            self._run_once()
        self._channel.send(messages.AgentExiting())
        while self._channel.has_queued:
            self._wait()

    def _run_once(self) -> None:
        drivers = [*self._drivers.items()]
        wake_times = (driver.next_wake() for _, driver in drivers if not driver.is_dormant)
        ready = self._wait(min(wake_times, default=None))
        silence = self._channel.measure_silence(now_boot())  # before anything more is sent
        for _, driver in drivers:
            driver.check_master(silence)
            if driver.fileno() in ready:
                driver.on_readable()
        now = now_boot()
        for name, driver in drivers:
            if driver.renew_socket():
                self._epoll.register(driver.fileno(), select.EPOLLIN)
            if not driver.is_dormant:
                driver.on_timer(now)
            if driver.is_finished:
                self._epoll.unregister(driver.fileno())
                del self._drivers[name]

    def _wait(self, until: Ns | None = None) -> set[int]:
        """Wait for events, service the master socket and return the other ready descriptors."""
        if until is not None:
            native.timerfd_settime(self._timer, max(1, until))  # 0 would disarm it
        events = select.EPOLLIN | (select.EPOLLOUT if self._channel.has_queued else 0)
        if events != self._events:
            self._events = events
            self._epoll.modify(self._channel.fileno(), events)
        ready = dict(self._epoll.poll())
        channel_events = ready.pop(self._channel.fileno(), 0)
        if channel_events & ~select.EPOLLOUT:
            for message in self._channel.receive():
                self._dispatch(message)
        if channel_events & select.EPOLLOUT:
            self._channel.flush()
        return set(ready)

    def _dispatch(self, message: Record) -> None:
        legion = getattr(message, "legion", None)
        for name, driver in self._drivers.items():
            if legion in (None, name):
                driver.on_master_message(message)


def read_config() -> AgentConfig:
    """Read the agent's configuration and close its descriptor."""
    with open(CONFIG_FD, "rb") as file:
        return decode_config(file.read())


def create_driver(
    legion: LegionSpec, config: AgentConfig, timeout: Ns, channel: MasterChannel, store: PromiseFile
) -> ElectionDriver:
    """Create the UDP or etcd driver for a legion."""
    if legion.etcd is not None:
        return EtcdDriver(legion, config.name, timeout, channel.send, store)
    driver = UdpDriver(legion, config.name, config.pid, timeout, send=channel.send, store=store)
    for other in config.legions:
        if other is not legion and other.address == legion.address:
            driver.expect_packets_of(other)
    return driver


def prepare(channel: MasterChannel, config: AgentConfig) -> Agent:
    """Create the drivers and the event loop, then enter the sandbox.

    Raises:
        LowsuperError: Setup failed; the error has already been sent to the master.
    """
    disable_unused_legacy_provider(
        cipher for legion in config.legions for cipher in (legion.cipher, legion.next_cipher)
    )
    store = PromiseFile(PROMISE_FD)
    drivers = {}
    for legion, timeout in zip(config.legions, config.patience, strict=True):
        try:
            drivers[legion.name] = create_driver(legion, config, timeout, channel, store)
        except LowsuperError as error:
            text = str(error).removeprefix(f"legion {legion.name}: ")  # the master adds that
            channel.send(messages.LogMessage(legion.name, text))
            raise
    agent = Agent(channel, drivers)
    threads = sum(driver.max_threads for driver in drivers.values())
    renews_sockets = any(map(is_tied_to_link, config.legions))

    ports = [legion.address.port for legion in config.legions if legion.address is not None]
    binds_low_port = any(port < _FIRST_UNPRIVILEGED_PORT for port in ports)

    def report(problem: str) -> None:
        channel.send(messages.LogMessage(config.legions[0].name, f"agent sandbox: {problem}"))

    try:
        problems = confine(
            config.uid,
            config.gid,
            threads=threads,
            renews_sockets=renews_sockets,
            binds_low_port=binds_low_port,
        )
    except LowsuperError as error:
        report(str(error))
        raise
    for problem in problems:
        report(problem)
    return agent


def main() -> int:
    """Run the agent and return its exit status."""
    # A terminal or service manager may signal every process. Only the master decides when the agent
    # stops.
    for signo in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signo, signal.SIG_IGN)
    native.close_all_but(0, 1, 2, CHANNEL_FD, CONFIG_FD, PROMISE_FD)
    config = read_config()
    sock = socket.socket(fileno=CHANNEL_FD)
    sock.setblocking(False)
    channel = MasterChannel(sock)
    try:
        prepare(channel, config).run(awaits_join=config.awaits_join)
    except MasterGoneError, LowsuperError:
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
