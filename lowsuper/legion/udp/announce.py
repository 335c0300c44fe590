"""Content and timing of the packets that a node sends in the UDP election."""

from __future__ import annotations

from lowsuper.legion.states import LORD
from lowsuper.legion.udp.packet import Packet
from lowsuper.legion.udp.receive import PacketHandler, has_uwsgi_member
from lowsuper.legion.udp.states import Member, NodeState, RejoinGroup, SendPacket, SentPacket
lazy from lowsuper.core.base.units import Ns

MAX_SENT = 1024


class AnnounceStep(PacketHandler):
    """The part of an election step that builds and schedules outgoing packets."""

    def shared_promises_expired(self) -> bool:
        """Return whether no member can still be counting on a vote sent in uWSGI mode."""
        loose = self.node.shared_promise_at
        return loose < 0 or self.now > loose + self.config.tolerance

    def list_voters(self, members: list[Member]) -> list[Member]:
        """Return the members that have voted for this node during its current candidacy.

        Votes for an earlier candidacy were released when this node withdrew.
        """
        node = self.node
        if node.vote[1] != self.config.uuid:
            return []
        return [m for m in members if m.vote == node.vote and m.acked_at >= node.candidate_since]

    def find_quorum(self, voters: list[Member]) -> int:
        """Return the smallest quorum that the votes reach, or 0 if they reach none.

        A vote counts only towards a quorum at least as large as the voter's configured quorum.
        """
        for needed in range(self.config.quorum, len(voters) + 2):
            if 1 + sum(m.quorum <= needed for m in voters) >= needed:
                return needed
        return 0

    def announce(self) -> None:
        """Send a packet if one is due, subject to a rate limit."""
        node = self.node
        config = self.config
        if self.now < self.next_send(node):
            return
        silence = self.now - node.last_received
        # Silence may mean that the interface was re-created and lost its multicast membership.
        interval = config.freq * 3 // 2 if silence < config.tolerance else config.tolerance
        if silence >= config.freq * 3 // 2 and self.now >= node.rejoined + interval:
            self.node = node.replace(rejoined=self.now)
            self.emit(RejoinGroup())
        self.send()

    def next_send(self, node: NodeState) -> Ns:
        """Return the time at which the next packet is due."""
        config = self.config
        if not node.sent:
            return node.due
        last = node.sent[-1].at
        interval = config.freq
        if config.quorum > 1 and node.best == (config.valor, config.uuid):
            # A lord or candidate retransmits sooner, because its lease depends on acknowledgments.
            needed = config.quorum
            peers = [m for m in node.members if m.is_confirmed and m.seq]
            if node.is_vote_binding and any(m.quorum > needed for m in peers):
                # Only the votes that count towards the quorum renew the lease.
                needed = self.find_quorum(self.list_voters(peers)) or len(peers) + 1
                peers = [m for m in peers if m.quorum <= needed]
            reached = sorted((m.acked_at for m in peers), reverse=True)[: needed - 1]
            if reached and reached[-1] < last and (node.votes or node.state == LORD):
                interval = config.freq * 2 // 3 if has_uwsgi_member(node) else config.freq // 3
        earliest = max(node.due, last + config.freq // 30)
        return min(last + interval, earliest) if node.due else last + interval

    def send(self, *, dead: bool = False) -> None:
        """Send this node's state to its peers; `dead` announces that it is leaving."""
        config = self.config
        node = self.node
        seq = node.seq + 1
        peers = [m for m in node.members if m.seq]
        # An entry in `Packet.heard` is a promise to that node; see `election`.
        binding = node.is_vote_binding
        promised = {
            m.uuid for m in peers if m.is_confirmed and (not binding or m.uuid == node.vote[1])
        }
        packet = Packet(
            config.legion,
            config.valor,
            self.wall,
            config.name,
            config.pid,
            config.uuid,
            node.lord,
            node.checksum,
            *node.vote,
            config.scroll,
            dead,
            seq,
            tuple((m.uuid, m.seq) for m in peers if m.uuid in promised),
            tuple((m.uuid, m.seq) for m in peers if m.uuid not in promised),
            node.best[1],
            binding and self.shared_promises_expired(),
            config.quorum,
            config.tolerance,
        )
        sent = (*node.sent, SentPacket(seq, self.now))[-MAX_SENT:]
        members = node.members
        if dead:
            # Leaving invalidates all acknowledgments, but this node's vote stays binding.
            sent = ()
            members = tuple(m for m in members if binding and m.uuid == node.vote[1])
        loose = node.shared_promise_at if binding else self.now
        self.node = node.replace(
            seq=seq, sent=sent, members=members, shared_promise_at=loose, due=0
        )
        self.emit(SendPacket(packet))
