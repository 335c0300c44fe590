"""Who is there: what one node of a legion makes of the packets that it hears. Pure."""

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
    """Return `1 node` or `2 nodes`."""
    return f"{number} {word}{'' if number == 1 else 's'}"


def is_mixed(node: Node) -> bool:
    """Return whether there is a uWSGI among the members.

    Each packet that one gets puts off its next announcement by up to `freq`: so all are sent
    together.
    """
    return any(not m.seq for m in node.members)


def sent_at(node: Node, seq: int) -> Ns:
    """Return when a packet of ours was sent, or -1: too long ago."""
    return next((sent.at for sent in reversed(node.sent) if sent.seq == seq), -1)


class Hearing(Turn):
    """A step, as far as packets are taken and members come and go."""

    rules: Rules
    node: Node

    def __init__(self, rules: Rules, node: Node, now: Ns, wall: int) -> None:
        """Begin with what is known; `wall` is in seconds since 1970."""
        super().__init__(now)
        self.rules, self.node, self.wall = rules, node, wall

    def hear(self, packet: Packet) -> None:
        """Take a packet, if it is to be believed."""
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
            text = f"packets of {packet.name} are {late} old and not taken: see the clocks"
        else:
            text = f"this node's clock is {late} behind that of {packet.name}: see the clocks"
        self.act(Tell(text))

    def _bury(self, packet: Packet, known: Member | None) -> None:
        until = self.now + self.rules.tolerance
        self.entomb(Tomb(packet.uuid, packet.seq, packet.unix, until))
        if known is not None:
            self.remove(known, "said goodbye")

    def entomb(self, tomb: Tomb) -> None:
        """Take note that what was sent before brings a node not back."""
        tombs = (*(t for t in self.node.tombs if t.uuid != tomb.uuid), tomb)[-MOST_TOMBS:]
        self.node = self.node.replace(tombs=tombs)

    def _admit(self, packet: Packet, known: Member | None) -> None:
        """Take what a node says of itself."""
        reached = -1 if known is None else known.reached
        promised = max((self._echo(packet.heard), reached))
        fresh = max(self._echo(packet.heard), self._echo(packet.met))
        counts = not packet.seq or (known is not None and known.counts)
        if packet.seq:
            # What is replayed does not echo what we said lately.
            if fresh < 0 and counts:
                return
            counts = counts or fresh >= 0
        else:
            promised = max(promised, self._guess_reached(packet))
        # A uWSGI's packet that was sent again is as old as the first time.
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
            self.node = node.replace(due=self.now)  # it counts on votes since it stands
        elif not counts or (packet.lord and packet.seq):
            # A lord waits for the echo of its packet; one that is met for that of its first.
            if self.now - self.last_sent() >= self.rules.freq // 4 or known is None:
                self.node = node.replace(due=self.now)
        elif is_mixed(node) and self.now - self.last_sent() >= self.rules.freq // 2:
            self.node = node.replace(due=self.now)

    def last_sent(self) -> Ns:
        """Return when the last packet of ours was sent."""
        return self.node.sent[-1].at if self.node.sent else -self.rules.freq

    def fade(self, since: Ns) -> None:
        """A uWSGI is no lord any more: its daemon is, for a while.

        It looks once a second what is to end, and sends a signal.
        """
        fading = since + SECOND + self.rules.patience
        self.node = self.node.replace(fading=max(fading, self.node.fading))

    def _echo(self, echo: tuple[tuple[str, int], ...]) -> Ns:
        return max(
            (sent_at(self.node, seq) for uuid, seq in echo if uuid == self.rules.uuid), default=-1
        )

    def _guess_reached(self, packet: Packet) -> Ns:
        """Return which packet of ours has reached a uWSGI, which echoes none.

        That it counts us says only that it heard us within its tolerance. If the way there is as
        good as the way back, it got what was sent a while ago.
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
        """Have a member in the list; return False if there is no room."""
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
        """Forget a node; `why` is a phrase."""
        node = self.node
        self.node = node.replace(members=tuple(m for m in node.members if m.uuid != member.uuid))
        if member.counts:
            self.act(Tell(f"{member.name} (valor {member.valor}) left: {why}"))
            self.act(Occur("node-left", member))
