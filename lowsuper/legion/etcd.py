"""One legion that elects by etcd: carries out what `etcd_election` decides.

Requests block, and so threads make them, one for each lane of `etcd_election`. A thread whose
answer is not waited for any more is left to itself, and ends once its request has: none of this
holds up the loop. The threads hand their answers over in a queue, and make a descriptor readable.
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
"""Of a legion, those that wait for an answer nobody waits for included."""

_FOR_WATCHES = 6  # so many of them; then what matters more has the rest


def make_rules(legion: Legion, name: str, patience: Ns) -> Rules:
    """Return what the election has to know; see `EtcdLegion`."""
    assert legion.etcd is not None, "etcd elects"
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
    """A thread that makes one request after the other."""

    def __init__(self, gateway: Gateway, put: Callable[[Answer], None]) -> None:
        """Start it.

        Args:
            gateway: its own, which it closes.
            put: is given the answers, in the thread.
        """
        self.is_idle = True
        self._requests: SimpleQueue[Flight | None] = SimpleQueue()
        self._gateway, self._put = gateway, put
        self._thread = Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def is_alive(self) -> bool:
        """Whether the thread is still there."""
        return self._thread.is_alive()

    def send(self, flight: Flight) -> None:
        """Have it make a request; it is idle."""
        self.is_idle = False
        self._requests.put(flight)

    def leave(self) -> None:
        """Have it end after what it is about."""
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
    """See that there is what asks etcd.

    Raises:
        UnsupportedError: there is no client of etcd.
    """
    try:
        import lowsuper.legion.etcd_client  # noqa: F401  # loads the library
    except ImportError as error:
        raise UnsupportedError(
            f"legion {legion.name}: etcd needs the Python package etcd3gw ({error}):"
            " pip install 'lowsuper[legion]'"
        ) from None


class EtcdLegion(ElectionDriver):
    """A legion, its threads, and the state of the election."""

    def __init__(
        self, legion: Legion, node: str, patience: Ns, say: Callable[[Record], None]
    ) -> None:
        """Read certificates, and look up names of servers once, which may take a while.

        Nothing is asked, and no thread is there, before the first `wake`.

        Args:
            legion: as configured, with `etcd`.
            node: name of this node.
            patience: how long the daemons of the legion may take to end.
            say: is given what the master is to know.

        Raises:
            KernelError: a certificate cannot be read.
            UnsupportedError: there is no client of etcd.
        """
        assert legion.etcd is not None, "etcd elects"
        need_client(legion)
        from lowsuper.legion import etcd_client

        self._rules = make_rules(legion, node, patience)
        absence = Absence(Ns(2 * self._rules.ttl), "etcd does not answer", now_boot())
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
        """All its descriptors that are there before the first `wake`."""
        return (self._bell,)

    def fileno(self) -> int:
        """Return the descriptor that is readable when `take` has something to do."""
        return self._bell

    def close(self) -> None:
        """Have the threads end; the descriptor stays, for those that still have an answer."""
        for worker in self._lanes.values():
            worker.leave()
        self._lanes.clear()

    def wake(self, now: Ns) -> None:
        """Do what it is time for."""
        if self.is_over:
            return
        if not self._is_started:
            self._is_started = True
            self._log_line(f"asks {', '.join(self._rules.servers)}")
            self._step(etcd_states.Begin())
        elif now >= self._wake_at:
            self._step(states.Woke())
        if now >= self._status_due:
            self._send_status(now)

    def take(self) -> None:
        """Take the answers that have come."""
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
        """Hand a request to the thread of its lane, or to a new one if that is still about one."""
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
        why = "is not asked: too many requests have no answer yet"
        self._put(etcd_states.Failed(flight.serial, why))

    def _put(self, answer: Answer) -> None:
        """Leave an answer for `take`; from any thread."""
        self._answers.append(answer)
        os.eventfd_write(self._bell, 1)

    def _describe(self, member: etcd_states.Member | None) -> messages.Node:
        """Return another node, or this one, as it is shown."""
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
    """Look up the names of servers, to have the C library load what it needs for that.

    Later no code can be loaded. What it finds, or not, does not matter yet.
    """
    for server in servers:
        url = urlsplit(server)
        with suppress(OSError):
            socket.getaddrinfo(url.hostname, url.port)
