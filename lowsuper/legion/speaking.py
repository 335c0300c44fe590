"""What one node of a legion says of itself, and when. Pure."""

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
    """A step, as far as packets are sent."""

    def is_free(self) -> bool:
        """Return whether what all members were promised, as uWSGI's way needs it, has run out."""
        loose = self.node.loose
        return loose < 0 or self.now > loose + self.rules.tolerance

    def announce(self) -> None:
        """Send a packet if it is time, and not right after the last one."""
        node, rules = self.node, self.rules
        if self.now < self.next_send(node):
            return
        silence = self.now - node.heard
        # The link may have been replaced, and what was joined on it with it.
        pause = rules.freq * 3 // 2 if silence < rules.tolerance else rules.tolerance
        if silence >= rules.freq * 3 // 2 and self.now >= node.rejoined + pause:
            self.node = node.replace(rejoined=self.now)
            self.act(Rejoin())
        self.send()

    def next_send(self, node: Node) -> Ns:
        """Return when the next packet is to be sent."""
        rules = self.rules
        if not node.sent:
            return node.due
        last = node.sent[-1].at
        pause = rules.freq
        if rules.quorum > 1 and node.best == (rules.valor, rules.uuid):
            # A lord, and who wants to be one, needs the echo.
            reached = sorted((m.reached for m in node.members if m.counts and m.seq), reverse=True)[
                : rules.quorum - 1
            ]
            if reached and reached[-1] < last and (node.votes or node.state == LORD):
                pause = rules.freq * 2 // 3 if is_mixed(node) else rules.freq // 3
        soon = max(node.due, last + rules.freq // 30)
        return min(last + pause, soon) if node.due else last + pause

    def send(self, *, dead: bool = False) -> None:
        """Say now what is known; with `dead` for the last time."""
        rules, node = self.rules, self.node
        seq = node.seq + 1
        known = [m for m in node.members if m.seq]
        # To hear a node is a promise to it: see `election`.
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
            # What was said before, and heard, proves nothing any more; what was promised holds.
            sent, members = (), tuple(m for m in members if sworn and m.uuid == node.vote[1])
        loose = node.loose if sworn else self.now
        self.node = node.replace(seq=seq, sent=sent, members=members, loose=loose, due=0)
        self.act(Send(packet))
