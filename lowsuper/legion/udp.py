"""Network I/O for the UDP election.

The time and memory spent on received packets are bounded, regardless of their content.
"""

from __future__ import annotations

import os
from errno import EINTR
from time import time

from lowsuper.config.ciphers import is_endless
from lowsuper.core.errors import KernelError
from lowsuper.core.units import SECOND, Ns
from lowsuper.legion import election, election_states, election_view, messages, packet, states
from lowsuper.legion.absence import TELL_EVERY, Absence
from lowsuper.legion.cipher import COMPATIBLE, MAGIC, make_seal
from lowsuper.legion.driver import ElectionDriver, limit_scroll, make_uuid, now_boot
from lowsuper.legion.socket import Port

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.legion import Legion
    from lowsuper.core.record import Record
    from lowsuper.core.values import Endpoint
    from lowsuper.legion.memory import Store

AT_ONCE = 64
"""Maximum packets read per loop iteration, so that other legions are not starved."""

MOST_KNOWN = 1024


def make_rules(legion: Legion, name: str, pid: int, patience: Ns) -> election_states.Rules:
    """Build the election settings with a new UUID; see `UdpDriver` for the arguments."""
    return election_states.Rules(
        legion=legion.name,
        valor=legion.valor,
        name=name,
        pid=pid,
        uuid=make_uuid(),
        quorum=legion.quorum,
        freq=legion.freq,
        tolerance=legion.tolerance,
        skew=legion.skew_tolerance // SECOND,
        patience=patience,
        suspension=legion.death_on_lord_error,
        scroll=limit_scroll(legion.scroll),
        modern=legion.is_modern,
        nopreempt=legion.nopreempt,
    )


class UdpLegion(ElectionDriver):
    """Runs one legion's election over UDP."""

    def __init__(
        self,
        legion: Legion,
        name: str,
        pid: int,
        patience: Ns,
        *,
        say: Callable[[Record], None],
        store: Store,
    ) -> None:
        """Create the socket; the first `on_timer` call binds it and starts the election.

        Args:
            legion: Legion configuration.
            name: Name of this node.
            pid: Process ID of the master.
            timeout: Longest stop timeout of the legion's daemons.
            send: Sends a message to the master.
            store: Holds the promises made by the previous agent.

        Raises:
            KernelError: The socket cannot be created.
            UnsupportedError: The cipher is unavailable.
        """
        absence = Absence(Ns(legion.tolerance + legion.freq), election_view.NO_QUORUM, now_boot())
        super().__init__(legion.name, say, absence, legion.freq)
        self._legion, self._store = legion, store
        self._seal = make_seal(legion)
        self._seals = [self._seal]
        if legion.next_cipher:
            following = legion.replace(
                cipher=legion.next_cipher, secret=legion.next_secret, iv=legion.next_iv
            )
            self._seals.append(make_seal(following))
        self._port = Port(legion, (COMPATIBLE, MAGIC[0]))
        self._rules = make_rules(legion, name, pid, patience)
        self._node = election_states.Node()
        self._problem = ""  # last logged error from opening the socket
        self._errors: dict[Endpoint, int] = {}
        self._known: dict[int, None] = {}  # hashes of recent packets, to drop duplicates
        self._rejected, self._rejection, self._blame_at = 0, "", Ns(0)

    def fileno(self) -> int:
        """Return the descriptor of the receiving socket."""
        return self._port.fileno()

    def close(self) -> None:
        """Close the sockets. The agent does not call this; they close when it exits."""
        self._port.close()

    def next_wake(self) -> Ns:
        """Return the CLOCK_BOOTTIME time at which the next timer expires."""
        wake_at = super().next_wake()
        return min(wake_at, self._blame_at) if self._rejected else wake_at

    def wake(self, now: Ns) -> None:
        """Open the socket if necessary, and handle expired timers."""
        if self.is_over:
            return
        if not self._is_started:
            if now >= self._wake_at:
                self._open(now)
            return
        if now >= self._wake_at:
            self._step(states.Woke())
        if self._rejected and now >= self._blame_at:
            self._blame(now)
        if now >= self._status_due:
            self._send_status(now)

    def take(self) -> None:
        """Receive and process a batch of packets."""
        for _ in range(AT_ONCE):
            if self.is_over:
                return
            try:
                received = self._port.receive()
            except OSError as error:
                self._reject(f"receive failed: {error.strerror}", "an unknown sender")
                return
            if received is None:
                return
            if self._is_started:
                self._take(*received)

    # The network.

    def _open(self, now: Ns) -> None:
        text = "" if self._legion.address is None else self._legion.address.text
        try:
            self._port.open()
        except KernelError as error:
            if str(error) != self._problem:
                self._problem = str(error)
                self._log_line(f"{error}; will keep retrying")
            self._wake_at = self._status_due = Ns(now + self._rules.freq)
            self._send_to_master(self._build_status(now).replace(note=str(error)))
            return
        self._is_started = True
        self._log_line(f"listening on {text}")
        self._step(election_states.Begin(self._store.recall(self.name)))

    def _take(self, datagram: bytes, sender: str) -> None:
        digest = hash(datagram)
        if digest in self._known:
            return  # replayed, or delivered over two routes
        try:
            heard = self._read(datagram)
        except ValueError as error:
            self._reject(str(error), sender)
            return
        if heard.seq:
            # uWSGI has no sequence numbers, so its packets can legitimately repeat within a second.
            self._known[digest] = None
            if len(self._known) > MOST_KNOWN:
                del self._known[next(iter(self._known))]
        if heard.legion != self.name or heard.uuid == self._rules.uuid:
            return
        scroll = limit_scroll(heard.scroll, self._legion.scroll_max_size)
        self._step(election_states.Heard(heard.replace(scroll=scroll)))

    def _read(self, datagram: bytes) -> packet.Packet:
        """Decrypt and parse a datagram, trying the current secret and then the next.

        Raises:
            ValueError: The datagram is not a valid packet of this legion.
        """
        reason = ""
        for seal in self._seals:
            try:
                return packet.decode(seal.open(datagram))
            except ValueError as error:
                reason = reason or str(error)
        cipher = self._legion.cipher
        if is_endless(cipher) and datagram[:1] == bytes([COMPATIBLE]):
            reason += (
                f"; uWSGI packets cannot be decrypted with {cipher}; use aes-256-cbc on all nodes"
            )
        raise ValueError(reason)

    def _reject(self, reason: str, sender: str) -> None:
        """Count an invalid packet; log the first immediately and summarize later ones."""
        self._rejected += 1
        self._rejection = f"from {sender}: {reason}"
        now = now_boot()
        if now >= self._blame_at:
            self._blame(now)

    def _blame(self, now: Ns) -> None:
        last = self._rejection
        if self._rejected == 1:
            self._log_line(f"rejected a packet {last}")
        else:
            self._log_line(f"rejected {self._rejected} packets, most recently {last}")
        self._rejected, self._blame_at = 0, Ns(now + TELL_EVERY)

    def _send(self, said: packet.Packet) -> None:
        self._port.rejoin()
        datagram = self._seal.close(packet.encode(said))
        for node in self._legion.nodes:
            errno = self._port.send(node, datagram)
            if errno == EINTR or errno == self._errors.get(node, 0):
                continue
            self._errors[node] = errno
            if errno:
                self._log_line(f"cannot send to {node.text}: {os.strerror(errno)}")
            else:
                self._log_line(f"sending to {node.text} works again")

    # The election.

    def _step(self, event: election_states.Event) -> None:
        self._node, actions = election.step(self._rules, self._node, event, now_boot(), int(time()))
        for action in actions:
            self._do(action)

    def _do(self, action: election_states.Action) -> None:
        match action:
            case election_states.Send(packet=said):
                self._send(said)
            case election_states.Remember(memory=memory):
                self._store.keep(self.name, memory)
            case election_states.Rejoin():
                self._port.rejoin(anew=True)
            case election_states.Lease(until=until):
                self._send_to_master(messages.Lease(self.name, until))
            case election_states.Occur(event=event, member=member):
                self._send_to_master(messages.Occurred(self.name, event, self._describe(member)))
            case _:
                self._execute_common(action)

    def _describe(self, member: election_states.Member | None) -> messages.Node:
        """Return the `NodeInfo` of a member, or of this node if `member` is None."""
        rules, node = self._rules, self._node
        if member is None:
            lord = node.lord != 0
            return messages.Node(
                rules.name, rules.valor, rules.uuid, lord, scroll=rules.scroll, peer="lowsuper"
            )
        return messages.Node(
            member.name,
            member.valor,
            member.uuid,
            member.lord != 0,
            member.seen,
            scroll=member.scroll,
            peer="lowsuper" if member.seq else "uwsgi",
        )

    def _build_status(self, now: Ns) -> messages.View:
        return election_view.view(self._rules, self._node, now)
