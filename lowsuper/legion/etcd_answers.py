"""Updates the election state from etcd's responses, without doing any I/O."""

from __future__ import annotations

from lowsuper.core.units import SECOND, Ns
from lowsuper.legion.etcd_states import (
    LANES,
    WATCH,
    Claim,
    Done,
    Failed,
    Flight,
    Granted,
    Heartbeat,
    Holder,
    Kept,
    Lost,
    Member,
    Node,
    Occur,
    Present,
    Release,
    Revoke,
    Rules,
    Saw,
    Stirred,
    Trouble,
    Wrote,
)
from lowsuper.legion.states import FOLLOWER, Show, Tell
from lowsuper.legion.turn import Turn

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.legion.etcd_states import Answer, Request

TROUBLE_EVERY = Ns(10 * SECOND)  # minimum time between logged errors for one server
WATCH_PAUSE = Ns(SECOND)


def margin(rules: Rules) -> Ns:
    """Return the margin subtracted from a lease to allow for clock drift and kill latency."""
    return max(SECOND, rules.ttl // 10)


def _spare(rules: Rules) -> Ns:
    """Return how long etcd may be unreachable before the lord must stop its daemons."""
    return max(SECOND // 2, rules.ttl - margin(rules) - rules.patience)


def pace(rules: Rules) -> Ns:
    """Return the interval for renewing the etcd lease and reading the legion's keys."""
    return _spare(rules) // 3


def bound(rules: Rules) -> Ns:
    """Return how long to wait for a response before trying the next server."""
    return _spare(rules) // 5


def haste(rules: Rules) -> tuple[Ns, Ns]:
    """Return the interval and the request timeout for renewing the lord key.

    Both are short because they add to the effective length of an outage: the last renewal may be
    one interval old, and a lost request is retried only after the timeout.
    """
    return pace(rules) // 2, bound(rules) // 2


def who(holder: Holder | None) -> str:
    """Return the lord's UUID, or "" if the lord key is missing or invalid."""
    return "" if holder is None else holder.uuid


class Answers(Turn):
    """The part of an election step that handles etcd responses and server failover."""

    rules: Rules
    node: Node

    def __init__(self, rules: Rules, node: Node, now: Ns) -> None:
        """Start from the state `node`."""
        super().__init__(now)
        self.rules, self.node = rules, node

    def hear_wrote(self, event: Wrote) -> None:
        """Handle a successful write of the lord key, even if the request has timed out."""
        lane = self._lane_of(event.serial)
        if lane is not None:
            flight = getattr(self.node, lane)
            self.node = self.node.replace(**{lane: None})
            self._praise(flight)
            self._note_revision(event.revision)
            if isinstance(flight.request, Claim):
                self._take_title(event.term, event.revision)
        node = self.node
        if event.term == node.term and event.sent > node.proved:
            self.node = node.replace(proved=event.sent, beat=event.sent + haste(self.rules)[0])

    def hear_heartbeat(self, event: Heartbeat) -> None:
        """Handle a renewal of the lord key reported by the active watch."""
        node = self.node
        is_news = event.holder.revision > node.revision
        if is_news and node.watch is not None and node.watch.serial == event.serial:
            self._note_revision(event.holder.revision)
            self._meet(event.holder)

    def _note_revision(self, revision: int) -> None:
        """Record the latest etcd revision, so that older watch events are ignored."""
        self.node = self.node.replace(revision=max(revision, self.node.revision))

    def hear(self, event: Answer) -> None:
        """Handle a response, unless its request is no longer pending."""
        lane = self._lane_of(event.serial)
        if lane is None:
            return
        flight = getattr(self.node, lane)
        self.node = self.node.replace(**{lane: None})
        if isinstance(event, Failed):
            self.fail(lane, flight, event.why)
            if event.lease and event.lease == self.node.lease:
                self.bury_lease()
            return
        self._praise(flight)
        match event:
            case Granted():
                self._take_lease(flight, event.lease)
            case Kept():
                self._keep_lease(flight, event)
            case Lost():
                self._note_revision(0 if event.holder is None else event.holder.revision)
                self._meet(event.holder)
                self.node = self.node.replace(look=self.now)
            case Saw():
                self._see(flight, event)
            case Stirred():
                self.node = self.node.replace(look=self.now)
            case Done():
                self._finish(flight.request)
            case _:
                raise AssertionError(f"unhandled event: {event!r}")

    def _lane_of(self, serial: int) -> str | None:
        for lane in LANES:
            flight = getattr(self.node, lane)
            if flight is not None and flight.serial == serial:
                return lane
        return None

    def _take_title(self, term: int, token: int) -> None:
        """Record that this node holds the lord key; it becomes lord once the expiry is known."""
        self.node = self.node.replace(
            term=term, token=token, proved=-1, beat=self.now, title=None, look=self.now
        )

    def _take_lease(self, flight: Flight, lease: int) -> None:
        renew = flight.sent + pace(self.rules)
        self.node = self.node.replace(lease=lease, alive=flight.sent, renew=renew, is_present=False)

    def _keep_lease(self, flight: Flight, event: Kept) -> None:
        if event.is_alive:
            renew = flight.sent + pace(self.rules)
            self.node = self.node.replace(alive=flight.sent, renew=renew)
        else:
            self.bury_lease()

    def bury_lease(self) -> None:
        """Forget the etcd lease and the member key attached to it."""
        self.node = self.node.replace(lease=0, is_present=False, life=None)

    def _finish(self, request: Request) -> None:
        """Update the state after a request has completed successfully."""
        node = self.node
        match request:
            case Present():
                self.node = node.replace(is_present=request.lease == node.lease, look=self.now)
            case Release() if request.term == node.dropped:
                self.node = node.replace(dropped=0, look=self.now)
            case Revoke() if request.lease == node.revoke:
                self.node = node.replace(revoke=0)
            case _:
                pass

    def _see(self, flight: Flight, event: Saw) -> None:
        """Update the lord and the members from a snapshot of the legion's keys."""
        node = self.node
        own = next((m for m in event.members if m.uuid == self.rules.uuid), None)
        is_present = own is not None and own.lease == node.lease != 0
        self.node = node.replace(
            look=flight.sent + pace(self.rules), revision=event.revision, is_present=is_present
        )
        self._meet(event.holder)
        self._compare([m for m in event.members if m.uuid != self.rules.uuid])
        self.node = self.node.replace(looked=flight.sent)
        if is_present and not self.node.joined:
            self.node = self.node.replace(joined=True)
            self.act(Occur("join"))

    def _meet(self, holder: Holder | None) -> None:
        """Record the current holder of the lord key, and resign if this node has lost it."""
        node, rules = self.node, self.rules
        if node.looked < 0 or who(node.holder) != who(holder):
            self.act(Show())
        changed = self.now if node.looked < 0 or node.holder != holder else node.changed
        shunned = node.shunned if holder is None else node.shunned - {holder.uuid}
        node = self.node = node.replace(holder=holder, changed=changed, shunned=shunned)
        term = 0 if holder is None or holder.uuid != rules.uuid else holder.term
        if node.dropped and term != node.dropped:
            node = self.node = node.replace(dropped=0)
        if node.term and term != node.term:
            self.node = node.replace(term=0, title=None)
            self.resign("the lord key in etcd was changed or deleted", self.now)
        elif not node.term and term > node.lapsed and node.state == FOLLOWER:
            # A claim that had timed out succeeded after all.
            assert holder is not None, "this node must hold the lord key"
            self._take_title(term, holder.revision)

    def _compare(self, found: list[Member]) -> None:
        """Replace the member list and report the nodes that joined or left."""
        known = {m.uuid: m for m in self.node.members}
        members = []
        for member in found:
            before = known.pop(member.uuid, None)
            since = self.now if before is None else before.since
            members.append(member.replace(since=since))
            if before is None:
                self.act(Tell(f"{member.name} (valor {member.valor}) joined"))
                self.act(Occur("node-joined", member))
        for member in known.values():
            self.act(Tell(f"{member.name} (valor {member.valor}) left"))
            self.act(Occur("node-left", member))
        if tuple(members) != self.node.members:
            self.act(Show())
        shunned = self.node.shunned - known.keys()
        self.node = self.node.replace(members=tuple(members), shunned=shunned)

    # Servers.

    def fail(self, lane: str, flight: Flight, why: str) -> None:
        """Handle a failed or timed-out request by switching to the next server."""
        if lane == WATCH:
            self.node = self.node.replace(watch_at=self.now + WATCH_PAUSE)
            return
        self._blame(flight.server, why)
        node = self.node
        if flight.server == node.server:
            count = len(self.rules.servers)
            fails = node.fails + 1
            pause = node.pause
            if fails % count == 0:
                pause = self.now + min(SECOND, bound(self.rules)) // 2
            server = (node.server + 1) % count
            self.node = node.replace(server=server, fails=fails, pause=pause)

    def _blame(self, server: int, why: str) -> None:
        trouble = self.node.troubles[server]
        if trouble is not None and trouble.text == why:
            return
        told = -TROUBLE_EVERY if trouble is None else trouble.told
        if self.now >= told + TROUBLE_EVERY:
            told = self.now
            self.act(Tell(f"{self.rules.servers[server]}: {why}"), Show())
        self._note(server, Trouble(why, told))

    def _praise(self, flight: Flight) -> None:
        """Clear a server's error state after a successful response."""
        trouble = self.node.troubles[flight.server]
        self.node = self.node.replace(fails=0)
        if trouble is not None and trouble.text:
            if self.now >= trouble.told + TROUBLE_EVERY // 10 or trouble.told < 0:
                self.act(Tell(f"{self.rules.servers[flight.server]} is responding again"), Show())
            self._note(flight.server, Trouble("", trouble.told))

    def _note(self, server: int, trouble: Trouble) -> None:
        troubles = list(self.node.troubles)
        troubles[server] = trouble
        self.node = self.node.replace(troubles=tuple(troubles))
