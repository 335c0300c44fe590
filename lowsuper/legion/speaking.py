"""Content and timing of the packets that a node sends in the UDP election."""

from __future__ import annotations

from lowsuper.legion.election_states import Node, Rejoin, Send, Sent
from lowsuper.legion.hearing import Hearing, is_mixed
from lowsuper.legion.packet import Packet
from lowsuper.legion.states import LORD

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns

MOST_SENT = 1024


class Speaking(Hearing):
    """The part of an election step that builds and schedules outgoing packets."""

    def is_free(self) -> bool:
        """Return whether the promises made to all members in uWSGI mode have expired."""
        loose = self.node.loose
        return loose < 0 or self.now > loose + self.rules.tolerance

    def announce(self) -> None:
        """Send a packet if one is due, subject to a rate limit."""
        node, rules = self.node, self.rules
        if self.now < self.next_send(node):
            return
        silence = self.now - node.heard
        # Silence may mean that the interface was re-created and lost its multicast membership.
        pause = rules.freq * 3 // 2 if silence < rules.tolerance else rules.tolerance
        if silence >= rules.freq * 3 // 2 and self.now >= node.rejoined + pause:
            self.node = node.replace(rejoined=self.now)
            self.act(Rejoin())
        self.send()

    def next_send(self, node: Node) -> Ns:
        """Return the time at which the next packet is due."""
        rules = self.rules
        if not node.sent:
            return node.due
        last = node.sent[-1].at
        pause = rules.freq
        if rules.quorum > 1 and node.best == (rules.valor, rules.uuid):
            # A lord or candidate retransmits sooner, because its lease depends on acknowledgments.
            reached = sorted((m.reached for m in node.members if m.counts and m.seq), reverse=True)[
                : rules.quorum - 1
            ]
            if reached and reached[-1] < last and (node.votes or node.state == LORD):
                pause = rules.freq * 2 // 3 if is_mixed(node) else rules.freq // 3
        soon = max(node.due, last + rules.freq // 30)
        return min(last + pause, soon) if node.due else last + pause

    def send(self, *, dead: bool = False) -> None:
        """Send this node's state to its peers; `dead` announces that it is leaving."""
        rules, node = self.rules, self.node
        seq = node.seq + 1
        known = [m for m in node.members if m.seq]
        # An entry in `Packet.heard` is a promise to that node; see `election`.
        sworn = node.is_sworn
        promised = {m.uuid for m in known if m.counts and (not sworn or m.uuid == node.vote[1])}
        packet = Packet(
            rules.legion,
            rules.valor,
            self.wall,
            rules.name,
            rules.pid,
            rules.uuid,
            node.lord,
            node.checksum,
            *node.vote,
            rules.scroll,
            dead,
            seq,
            tuple((m.uuid, m.seq) for m in known if m.uuid in promised),
            tuple((m.uuid, m.seq) for m in known if m.uuid not in promised),
            node.best[1],
            sworn and self.is_free(),
            rules.quorum,
        )
        sent = (*node.sent, Sent(seq, self.now))[-MOST_SENT:]
        members = node.members
        if dead:
            # Leaving invalidates all acknowledgments, but this node's vote stays binding.
            sent, members = (), tuple(m for m in members if sworn and m.uuid == node.vote[1])
        loose = node.loose if sworn else self.now
        self.node = node.replace(seq=seq, sent=sent, members=members, loose=loose, due=0)
        self.act(Send(packet))
