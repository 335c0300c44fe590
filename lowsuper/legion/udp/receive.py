"""Validation of received packets and membership tracking for the UDP election."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, format_duration
from lowsuper.legion.states import LogLine
from lowsuper.legion.step import ElectionStep
from lowsuper.legion.udp.packet import MAX_ACKS, NULL_UUID
from lowsuper.legion.udp.states import ElectionConfig, Member, NodeState, Tombstone, TriggerHooks
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.legion.udp.packet import Packet

MAX_MEMBERS = MAX_TOMBSTONES = MAX_ACKS
WARNING_INTERVAL = 60 * SECOND


def format_count(number: int, word: str) -> str:
    """Format a count with its noun, such as "1 node" or "2 nodes"."""
    return f"{number} {word}{'' if number == 1 else 's'}"


def has_uwsgi_member(node: NodeState) -> bool:
    """Return whether any member runs uWSGI.

    Every received packet delays uWSGI's next announcement by up to `freq`, so lowsuper nodes then
    send their packets at the same time.
    """
    return any(not m.seq for m in node.members)


def sent_at(node: NodeState, seq: int) -> Ns:
    """Return the send time of packet `seq`, or -1 if it is no longer recorded."""
    return next((sent.at for sent in reversed(node.sent) if sent.seq == seq), -1)


class PacketHandler(ElectionStep):
    """The part of an election step that updates the membership from received packets."""

    config: ElectionConfig
    node: NodeState

    def __init__(self, config: ElectionConfig, node: NodeState, now: Ns, wall: int) -> None:
        """Start from the state `node`; `wall` is Unix time in seconds."""
        super().__init__(now)
        self.config = config
        self.node = node
        self.wall = wall

    def on_packet(self, packet: Packet) -> None:
        """Process a packet, unless it is stale, replayed or from another legion."""
        config = self.config
        node = self.node
        if packet.legion != config.legion or packet.uuid == config.uuid:
            return
        node = self.node = node.replace(last_received=self.now)
        if packet.unix < self.wall - config.skew:
            self._warn_clock_skew(packet)
            return
        if packet.unix > self.wall + config.skew:
            self._warn_clock_skew(packet)
        if config.modern and not packet.seq:
            return
        for tombstone in node.tombstones:
            if tombstone.uuid == packet.uuid and self._is_older(
                packet, tombstone.seq, tombstone.unix
            ):
                return
        previous = next((m for m in node.members if m.uuid == packet.uuid), None)
        if previous is not None and (
            (previous.valor, previous.name) != (packet.valor, packet.name)
            or bool(previous.seq) != bool(packet.seq)
            or (packet.seq <= previous.seq if packet.seq else packet.unix < previous.unix)
        ):
            return
        self._follow_lord(packet, previous)
        if packet.dead:
            self._on_departure(packet, previous)
            return
        self._update_member(packet, previous)

    def _follow_lord(self, packet: Packet, previous: Member | None) -> None:
        """Keep track of how long the sender has been acting as the lord."""
        if packet.lord:
            sign = self.node.last_lord
            is_known = sign is not None and sign.uuid == packet.uuid
            if previous is not None and not (previous.lord or is_known):
                self.on_member_elected(previous)
            self.record_lord(packet.uuid, packet.name, self.now)
        elif previous is not None and previous.lord:
            self._on_resignation(packet, previous)

    def _on_resignation(self, packet: Packet, previous: Member) -> None:
        config = self.config
        if packet.wish == NULL_UUID and not packet.dead:
            # It neither leaves nor yields to another node. If its master hangs, the agent has
            # continued to send a lord's packets until the last lease expired.
            stall = config.freq + config.stop_timeout + config.tolerance
            self.record_lord(packet.uuid, packet.name, self.now - stall)
        elif packet.seq <= previous.seq + 1:  # otherwise a lost packet may have announced it
            self.record_lord(packet.uuid, packet.name, self.now)

    @staticmethod
    def _is_older(packet: Packet, seq: int, unix: int) -> bool:
        return packet.seq <= seq if packet.seq and seq else packet.unix <= unix

    def _warn_clock_skew(self, packet: Packet) -> None:
        node = self.node
        if node.skew_warned_at and self.now < node.skew_warned_at + WARNING_INTERVAL:
            return
        self.node = node.replace(skew_warned_at=self.now)
        skew = format_count(abs(self.wall - packet.unix), "second")
        if packet.unix < self.wall:
            text = (
                f"ignoring packets from {packet.name}: they are {skew} old; synchronize the clocks"
            )
        else:
            text = (
                f"this node's clock is {skew} behind that of {packet.name}; synchronize the clocks"
            )
        self.emit(LogLine(text))

    def _warn_other_tolerance(self, member: Member) -> None:
        if member.tolerance not in (0, self.config.tolerance):
            theirs, ours = map(format_duration, (member.tolerance, self.config.tolerance))
            text = f"legion-tolerance is {theirs} on {member.name} and {ours} on this node"
            self.emit(LogLine(f"{text}; the shorter one limits the lease"))

    def _on_departure(self, packet: Packet, previous: Member | None) -> None:
        until = self.now + self.config.tolerance
        self.add_tombstone(Tombstone(packet.uuid, packet.seq, packet.unix, until))
        if previous is not None:
            self.remove(previous, "announced its departure")

    def add_tombstone(self, tombstone: Tombstone) -> None:
        """Record a node's departure so that its old packets cannot add it again."""
        tombstones = (*(t for t in self.node.tombstones if t.uuid != tombstone.uuid), tombstone)[
            -MAX_TOMBSTONES:
        ]
        self.node = self.node.replace(tombstones=tombstones)

    def _update_member(self, packet: Packet, previous: Member | None) -> None:
        """Add or update the sender's member entry, and schedule a reply if needed."""
        reached = -1 if previous is None else previous.acked_at
        promised = max((self._acked_time(packet.heard), reached))
        fresh = max(self._acked_time(packet.heard), self._acked_time(packet.met))
        is_confirmed = not packet.seq or (previous is not None and previous.is_confirmed)
        if packet.seq:
            # A packet that acknowledges no recent packet of this node may be a replay.
            if fresh < 0 and is_confirmed:
                return
            is_confirmed = is_confirmed or fresh >= 0
        else:
            promised = max(promised, self._estimate_acked_time(packet))
        # A repeated uWSGI packet must not refresh the member's timeout.
        is_repeat = not packet.seq and previous is not None and packet.unix == previous.unix
        member = Member(
            packet.valor,
            packet.name,
            packet.uuid,
            previous.seen if is_repeat and previous is not None else self.now,
            packet.unix,
            packet.lord,
            packet.checksum,
            (packet.lord_valor, packet.lord_uuid),
            packet.scroll,
            packet.seq,
            promised,
            is_confirmed,
            packet.wish,
            packet.is_firm,
            packet.quorum,
            self.now if previous is None else previous.since,
            packet.tolerance,
            0 if previous is None else previous.promised_until,
        )
        if not self._store_member(member, previous):
            return
        if previous is not None and previous.lord and not (packet.seq or packet.lord):
            self.delay_takeover(self.now)
        self._schedule_reply(packet, member, previous)

    def _schedule_reply(self, packet: Packet, member: Member, previous: Member | None) -> None:
        """Announce a new member, and send the next packet early if the sender is waiting for it."""
        node = self.node
        was_announced = previous is not None and previous.is_confirmed and not previous.is_restored
        if member.is_confirmed and not was_announced:
            self.emit(
                LogLine(f"{packet.name} (valor {packet.valor}) joined"),
                TriggerHooks("node-joined", member),
            )
            self._warn_other_tolerance(member)
            self.node = node.replace(due=self.now)
        elif (
            packet.seq
            and packet.uuid == packet.lord_uuid == node.vote[1]
            and previous is not None
            and previous.vote[1] != packet.uuid
        ):
            self.node = node.replace(due=self.now)  # a new candidate needs a fresh vote
        elif not member.is_confirmed or (packet.lord and packet.seq):
            # Lords and newly discovered nodes are waiting for an acknowledgment.
            if self.now - self.last_sent() >= self.config.freq // 4 or previous is None:
                self.node = node.replace(due=self.now)
        elif has_uwsgi_member(node) and self.now - self.last_sent() >= self.config.freq // 2:
            self.node = node.replace(due=self.now)

    def last_sent(self) -> Ns:
        """Return the time at which this node sent its last packet."""
        return self.node.sent[-1].at if self.node.sent else -self.config.freq

    def delay_takeover(self, since: Ns) -> None:
        """Delay the takeover until the daemons of a former uWSGI lord have had time to exit.

        uWSGI checks only once per second for daemons that it must stop.
        """
        takeover_at = since + SECOND + self.config.stop_timeout
        self.node = self.node.replace(takeover_at=max(takeover_at, self.node.takeover_at))

    def _acked_time(self, acks: tuple[tuple[str, int], ...]) -> Ns:
        return max(
            (sent_at(self.node, seq) for uuid, seq in acks if uuid == self.config.uuid), default=-1
        )

    def _estimate_acked_time(self, packet: Packet) -> Ns:
        """Estimate the send time of the latest packet that a uWSGI peer received, or -1.

        uWSGI sends no acknowledgments. Counting this node as a member proves only that it received
        a packet within its tolerance. Assume that the network works equally well in both
        directions.
        """
        me = (self.config.valor, self.config.uuid)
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
        before = self.now - self.config.freq // 2
        return next((sent.at for sent in reversed(self.node.sent) if sent.at <= before), -1)

    def _store_member(self, member: Member, previous: Member | None) -> bool:
        """Insert or replace a member; return False if the member list is full."""
        members = self.node.members
        if previous is not None:
            members = tuple(member if m.uuid == member.uuid else m for m in members)
        elif len(members) < MAX_MEMBERS:
            members = (*members, member)
        else:
            idle = min(
                (m for m in members if not m.is_confirmed), key=lambda m: m.seen, default=None
            )
            if idle is None:
                return False
            members = (*(m for m in members if m is not idle), member)
        self.node = self.node.replace(members=members)
        return True

    def remove(self, member: Member, reason: str) -> None:
        """Remove a member and log the reason."""
        node = self.node
        self.node = node.replace(members=tuple(m for m in node.members if m.uuid != member.uuid))
        if member.is_confirmed:
            self.emit(LogLine(f"{member.name} (valor {member.valor}) left: {reason}"))
            self.emit(TriggerHooks("node-left", member))
