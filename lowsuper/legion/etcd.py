"""Network I/O for the etcd election.

Requests block, so each request lane has a worker thread. A thread whose request is abandoned exits
when that request returns, without delaying the event loop. Threads put their responses in a queue
and signal an eventfd.
"""

from __future__ import annotations

import os
import socket
from collections import deque
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread
from urllib.parse import urlsplit

from lowsuper.core.errors import UnsupportedError
from lowsuper.core.units import Ns
from lowsuper.legion import (
    etcd_answers,
    etcd_election,
    etcd_states,
    etcd_view,
    messages,
    states,
)
from lowsuper.legion.absence import Absence
from lowsuper.legion.driver import ElectionDriver, limit_scroll, make_uuid, now_boot
from lowsuper.legion.etcd_states import WATCH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.legion import Legion
    from lowsuper.core.record import Record
    from lowsuper.legion.etcd_client import Gateway
    from lowsuper.legion.etcd_states import Answer, Ask, Flight, Rules

MOST_THREADS = 12
"""Maximum threads per legion, including those blocked in abandoned requests."""

_FOR_WATCHES = 6  # lower thread limit for watches, to reserve threads for other requests


def make_rules(legion: Legion, name: str, patience: Ns) -> Rules:
    """Build the election settings with a new UUID; see `EtcdDriver` for the arguments."""
    assert legion.etcd is not None, "the legion must use etcd"
    return etcd_states.Rules(
        legion=legion.name,
        valor=legion.valor,
        name=name,
        uuid=make_uuid(),
        servers=legion.etcd.servers,
        ttl=legion.etcd.ttl,
        patience=patience,
        suspension=legion.death_on_lord_error,
        scroll=limit_scroll(legion.scroll),
        nopreempt=legion.nopreempt,
    )


class Worker:
    """A thread that executes etcd requests one at a time."""

    def __init__(self, gateway: Gateway, put: Callable[[Answer], None]) -> None:
        """Start the thread.

        Args:
            client: Owned by the thread, which closes it on exit.
            on_response: Called in the thread with each response.
        """
        self.is_idle = True
        self._requests: SimpleQueue[Flight | None] = SimpleQueue()
        self._gateway, self._put = gateway, put
        self._thread = Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def is_alive(self) -> bool:
        """Whether the thread is running."""
        return self._thread.is_alive()

    def send(self, flight: Flight) -> None:
        """Submit a request; the thread must be idle."""
        self.is_idle = False
        self._requests.put(flight)

    def leave(self) -> None:
        """Make the thread exit after its current request."""
        self._requests.put(None)

    def _run(self) -> None:
        while True:
            flight = self._requests.get()
            if flight is None:
                break
            answer = self._gateway.carry_out(flight)
            self.is_idle = True
            self._put(answer)
        self._gateway.close()


def need_client(legion: Legion) -> None:
    """Check that the etcd client library can be imported.

    Raises:
        UnsupportedError: etcd3gw is not installed.
    """
    try:
        import lowsuper.legion.etcd_client  # noqa: F401  # imports etcd3gw
    except ImportError as error:
        raise UnsupportedError(
            f"legion {legion.name}: etcd requires the Python package etcd3gw ({error}); "
            "run pip install 'lowsuper[legion]'"
        ) from None


class EtcdLegion(ElectionDriver):
    """Runs one legion's election through etcd."""

    def __init__(
        self, legion: Legion, node: str, patience: Ns, say: Callable[[Record], None]
    ) -> None:
        """Load the certificates and resolve the server names, which may block.

        No request is sent and no thread is started before the first `on_timer` call.

        Args:
            legion: Legion configuration, with `etcd` set.
            node: Name of this node.
            timeout: Longest stop timeout of the legion's daemons.
            send: Sends a message to the master.

        Raises:
            KernelError: A certificate cannot be read.
            UnsupportedError: etcd3gw is not installed.
        """
        assert legion.etcd is not None, "the legion must use etcd"
        need_client(legion)
        from lowsuper.legion import etcd_client

        self._rules = make_rules(legion, node, patience)
        absence = Absence(Ns(2 * self._rules.ttl), etcd_view.NOT_RESPONDING, now_boot())
        super().__init__(legion.name, say, absence, etcd_answers.pace(self._rules))
        self._node = etcd_states.Node()
        self._access = etcd_client.Access(legion.etcd)
        self._make_gateway: Callable[[], Gateway] = lambda: etcd_client.Gateway(
            self._access, self._rules, legion.scroll_max_size, self._put
        )
        self._answers: deque[Answer] = deque()
        self._lanes: dict[str, Worker] = {}
        self._left: list[Worker] = []
        look_up(self._rules.servers)
        self._bell = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)

    @property
    def fds(self) -> tuple[int, ...]:
        """The descriptors that are open before the election starts."""
        return (self._bell,)

    def fileno(self) -> int:
        """Return the eventfd that signals queued responses."""
        return self._bell

    def close(self) -> None:
        """Stop the threads; the eventfd stays open because they may still write to it."""
        for worker in self._lanes.values():
            worker.leave()
        self._lanes.clear()

    def wake(self, now: Ns) -> None:
        """Start the election if necessary, and handle expired timers."""
        if self.is_over:
            return
        if not self._is_started:
            self._is_started = True
            self._log_line(f"using etcd at {', '.join(self._rules.servers)}")
            self._step(etcd_states.Begin())
        elif now >= self._wake_at:
            self._step(states.Woke())
        if now >= self._status_due:
            self._send_status(now)

    def take(self) -> None:
        """Process the queued responses."""
        try:
            os.eventfd_read(self._bell)
        except BlockingIOError:
            return
        while self._answers and not self.is_over:
            self._step(self._answers.popleft())

    # The election.

    def _step(self, event: etcd_states.Event) -> None:
        self._node, actions = etcd_election.step(self._rules, self._node, event, now_boot())
        for action in actions:
            self._do(action)

    def _do(self, action: etcd_states.Action) -> None:
        match action:
            case etcd_states.Ask():
                self._ask(action)
            case etcd_states.Lease(until=until, token=token):
                self._send_to_master(messages.Lease(self.name, until, str(token)))
            case etcd_states.Occur(event=event, member=member):
                self._send_to_master(messages.Occurred(self.name, event, self._describe(member)))
            case states.End():
                self._execute_common(action)
                self.close()
            case _:
                self._execute_common(action)

    def _ask(self, ask: Ask) -> None:
        """Submit a request to its lane's thread, replacing the thread if it is still busy."""
        worker = self._lanes.get(ask.lane)
        if worker is not None and not worker.is_idle:
            self._left.append(self._lanes.pop(ask.lane))
            worker.leave()
            worker = None
        if worker is None:
            self._left = [each for each in self._left if each.is_alive]
            most = _FOR_WATCHES if ask.lane == WATCH else MOST_THREADS
            if len(self._left) + len(self._lanes) >= most:
                self._refuse(ask.flight)
                return
            worker = self._lanes[ask.lane] = Worker(self._make_gateway(), self._put)
        worker.send(ask.flight)

    def _refuse(self, flight: Flight) -> None:
        why = "request not sent: too many pending requests"
        self._put(etcd_states.Failed(flight.serial, why))

    def _put(self, answer: Answer) -> None:
        """Queue a response and wake the event loop. This method is thread-safe."""
        self._answers.append(answer)
        os.eventfd_write(self._bell, 1)

    def _describe(self, member: etcd_states.Member | None) -> messages.Node:
        """Return the `NodeInfo` of a member, or of this node if `member` is None."""
        rules, node = self._rules, self._node
        if member is None:
            lord = node.state in (states.LORD, states.RESIGNING)
            return messages.Node(
                rules.name, rules.valor, rules.uuid, lord, scroll=rules.scroll, peer="etcd"
            )
        lord = node.holder is not None and node.holder.uuid == member.uuid
        return messages.Node(
            member.name,
            member.valor,
            member.uuid,
            lord,
            seen=max(1, node.looked),
            scroll=member.scroll,
            peer="etcd",
        )

    def _build_status(self, now: Ns) -> messages.View:
        return etcd_view.view(self._rules, self._node, now)


def look_up(servers: tuple[str, ...]) -> None:
    """Resolve the server names so that the C library loads its resolver modules.

    The sandbox prevents loading them later. The results are ignored.
    """
    for server in servers:
        url = urlsplit(server)
        with suppress(OSError):
            socket.getaddrinfo(url.hostname, url.port)
