"""Validation of received packets and membership tracking for the UDP election."""

from __future__ import annotations

from lowsuper.core.units import SECOND
from lowsuper.legion.election_states import Member, Node, Occur, Rules, Tomb
from lowsuper.legion.packet import MOST_HEARD
from lowsuper.legion.states import Tell
from lowsuper.legion.turn import Turn

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns
    from lowsuper.legion.packet import Packet

MOST_MEMBERS = MOST_TOMBS = MOST_HEARD
WARN_EVERY = 60 * SECOND


def count(number: int, word: str) -> str:
    """Format a count with its noun, such as "1 node" or "2 nodes"."""
    return f"{number} {word}{'' if number == 1 else 's'}"


def is_mixed(node: Node) -> bool:
    """Return whether any member runs uWSGI.

    Every received packet delays uWSGI's next announcement by up to `freq`, so lowsuper nodes then
    send their packets at the same time.
    """
    return any(not m.seq for m in node.members)


def sent_at(node: Node, seq: int) -> Ns:
    """Return the send time of packet `seq`, or -1 if it is no longer recorded."""
    return next((sent.at for sent in reversed(node.sent) if sent.seq == seq), -1)


class Hearing(Turn):
    """The part of an election step that updates the membership from received packets."""

    rules: Rules
    node: Node

    def __init__(self, rules: Rules, node: Node, now: Ns, wall: int) -> None:
        """Start from the state `node`; `wall` is Unix time in seconds."""
        super().__init__(now)
        self.rules, self.node, self.wall = rules, node, wall

    def hear(self, packet: Packet) -> None:
        """Process a packet, unless it is stale, replayed or from another legion."""
        rules, node = self.rules, self.node
        if packet.legion != rules.legion or packet.uuid == rules.uuid:
            return
        node = self.node = node.replace(heard=self.now)
        if packet.unix < self.wall - rules.skew:
            self._blame(packet)
            return
        if packet.unix > self.wall + rules.skew:
            self._blame(packet)
        if rules.modern and not packet.seq:
            return
        for tomb in node.tombs:
            if tomb.uuid == packet.uuid and self._is_older(packet, tomb.seq, tomb.unix):
                return
        known = next((m for m in node.members if m.uuid == packet.uuid), None)
        if known is not None and (
            (known.valor, known.name) != (packet.valor, packet.name)
            or bool(known.seq) != bool(packet.seq)
            or (packet.seq <= known.seq if packet.seq else packet.unix < known.unix)
        ):
            return
        if packet.dead:
            self._bury(packet, known)
            return
        self._admit(packet, known)

    @staticmethod
    def _is_older(packet: Packet, seq: int, unix: int) -> bool:
        return packet.seq <= seq if packet.seq and seq else packet.unix <= unix

    def _blame(self, packet: Packet) -> None:
        node = self.node
        if node.blamed and self.now < node.blamed + WARN_EVERY:
            return
        self.node = node.replace(blamed=self.now)
        late = count(abs(self.wall - packet.unix), "second")
        if packet.unix < self.wall:
            text = (
                f"ignoring packets from {packet.name}: they are {late} old; synchronize the clocks"
            )
        else:
            text = (
                f"this node's clock is {late} behind that of {packet.name}; synchronize the clocks"
            )
        self.act(Tell(text))

    def _bury(self, packet: Packet, known: Member | None) -> None:
        until = self.now + self.rules.tolerance
        self.entomb(Tomb(packet.uuid, packet.seq, packet.unix, until))
        if known is not None:
            self.remove(known, "announced its departure")

    def entomb(self, tomb: Tomb) -> None:
        """Record a node's departure so that its old packets cannot add it again."""
        tombs = (*(t for t in self.node.tombs if t.uuid != tomb.uuid), tomb)[-MOST_TOMBS:]
        self.node = self.node.replace(tombs=tombs)

    def _admit(self, packet: Packet, known: Member | None) -> None:
        """Add or update the sender's member entry, and schedule a reply if needed."""
        reached = -1 if known is None else known.reached
        promised = max((self._echo(packet.heard), reached))
        fresh = max(self._echo(packet.heard), self._echo(packet.met))
        counts = not packet.seq or (known is not None and known.counts)
        if packet.seq:
            # A packet that acknowledges no recent packet of this node may be a replay.
            if fresh < 0 and counts:
                return
            counts = counts or fresh >= 0
        else:
            promised = max(promised, self._guess_reached(packet))
        # A repeated uWSGI packet must not refresh the member's timeout.
        again = not packet.seq and known is not None and packet.unix == known.unix
        member = Member(
            packet.valor,
            packet.name,
            packet.uuid,
            known.seen if again and known is not None else self.now,
            packet.unix,
            packet.lord,
            packet.checksum,
            (packet.lord_valor, packet.lord_uuid),
            packet.scroll,
            packet.seq,
            promised,
            counts,
            packet.wish,
            packet.is_firm,
            packet.quorum,
            self.now if known is None else known.since,
        )
        if not self._put(member, known):
            return
        if known is not None and known.lord and not (packet.seq or packet.lord):
            self.fade(self.now)
        node = self.node
        if counts and (known is None or not known.counts):
            self.act(
                Tell(f"{packet.name} (valor {packet.valor}) joined"), Occur("node-joined", member)
            )
            self.node = node.replace(due=self.now)
        elif (
            packet.seq
            and packet.uuid == packet.lord_uuid == node.vote[1]
            and known is not None
            and known.vote[1] != packet.uuid
        ):
            self.node = node.replace(due=self.now)  # a new candidate needs a fresh vote
        elif not counts or (packet.lord and packet.seq):
            # Lords and newly discovered nodes are waiting for an acknowledgment.
            if self.now - self.last_sent() >= self.rules.freq // 4 or known is None:
                self.node = node.replace(due=self.now)
        elif is_mixed(node) and self.now - self.last_sent() >= self.rules.freq // 2:
            self.node = node.replace(due=self.now)

    def last_sent(self) -> Ns:
        """Return the time at which this node sent its last packet."""
        return self.node.sent[-1].at if self.node.sent else -self.rules.freq

    def fade(self, since: Ns) -> None:
        """Delay the takeover until the daemons of a former uWSGI lord have had time to exit.

        uWSGI checks only once per second for daemons that it must stop.
        """
        fading = since + SECOND + self.rules.patience
        self.node = self.node.replace(fading=max(fading, self.node.fading))

    def _echo(self, echo: tuple[tuple[str, int], ...]) -> Ns:
        return max(
            (sent_at(self.node, seq) for uuid, seq in echo if uuid == self.rules.uuid), default=-1
        )

    def _guess_reached(self, packet: Packet) -> Ns:
        """Estimate the send time of the latest packet that a uWSGI peer received, or -1.

        uWSGI sends no acknowledgments. Counting this node as a member proves only that it received
        a packet within its tolerance. Assume that the network works equally well in both
        directions.
        """
        me = (self.rules.valor, self.rules.uuid)
        knows_us = (
            packet.checksum == self.node.checksum
            or (
                packet.lord_valor,
                packet.lord_uuid,
            )
            == me
        )
        if not knows_us:
            return -1
        before = self.now - self.rules.freq // 2
        return next((sent.at for sent in reversed(self.node.sent) if sent.at <= before), -1)

    def _put(self, member: Member, known: Member | None) -> bool:
        """Insert or replace a member; return False if the member list is full."""
        members = self.node.members
        if known is not None:
            members = tuple(member if m.uuid == member.uuid else m for m in members)
        elif len(members) < MOST_MEMBERS:
            members = (*members, member)
        else:
            idle = min((m for m in members if not m.counts), key=lambda m: m.seen, default=None)
            if idle is None:
                return False
            members = (*(m for m in members if m is not idle), member)
        self.node = self.node.replace(members=members)
        return True

    def remove(self, member: Member, why: str) -> None:
        """Remove a member and log the reason."""
        node = self.node
        self.node = node.replace(members=tuple(m for m in node.members if m.uuid != member.uuid))
        if member.counts:
            self.act(Tell(f"{member.name} (valor {member.valor}) left: {why}"))
            self.act(Occur("node-left", member))
