"""What a node makes of the answers of etcd: who has the lord's key, who is there. Pure."""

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

TROUBLE_EVERY = Ns(10 * SECOND)  # of each server at most that often something is said
WATCH_PAUSE = Ns(SECOND)


def margin(rules: Rules) -> Ns:
    """Return how much the lease ends before another may be the lord: for clocks, and for kills."""
    return max(SECOND, rules.ttl // 10)


def _spare(rules: Rules) -> Ns:
    """Return how long etcd may be silent before a lord has to stop its daemons."""
    return max(SECOND // 2, rules.ttl - margin(rules) - rules.patience)


def pace(rules: Rules) -> Ns:
    """Return how often a lease is kept alive, and keys are looked at."""
    return _spare(rules) // 3


def bound(rules: Rules) -> Ns:
    """Return how long a server may take to answer before the next one is asked."""
    return _spare(rules) // 5


def haste(rules: Rules) -> tuple[Ns, Ns]:
    """Return how often a lord writes its key, and how long that may take.

    Both are what a short outage costs besides its own length: the last word before it may be so
    old, and what was asked during it is waited for so long.
    """
    return pace(rules) // 2, bound(rules) // 2


def who(holder: Holder | None) -> str:
    """Return the uuid of the lord; "": there is none, or it cannot be read."""
    return "" if holder is None else holder.uuid


class Answers(Turn):
    """A step, as far as answers are taken and servers judged."""

    rules: Rules
    node: Node

    def __init__(self, rules: Rules, node: Node, now: Ns) -> None:
        """Begin with what is known."""
        super().__init__(now)
        self.rules, self.node = rules, node

    def hear_wrote(self, event: Wrote) -> None:
        """Take that the lord's key was written. However late that is said, it was."""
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
        """Take that the lord is there, as early as that can be known."""
        node = self.node
        is_news = event.holder.revision > node.revision
        if is_news and node.watch is not None and node.watch.serial == event.serial:
            self._note_revision(event.holder.revision)
            self._meet(event.holder)

    def _note_revision(self, revision: int) -> None:
        """What was true before that revision is no news any more."""
        self.node = self.node.replace(revision=max(revision, self.node.revision))

    def hear(self, event: Answer) -> None:
        """Take an answer to a request that is still waited for."""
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
                raise AssertionError(f"not handled: {event!r}")

    def _lane_of(self, serial: int) -> str | None:
        for lane in LANES:
            flight = getattr(self.node, lane)
            if flight is not None and flight.serial == serial:
                return lane
        return None

    def _take_title(self, term: int, token: int) -> None:
        """The lord's key is this node's. It is the lord once it knows for how long."""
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
        """The lease is no more, and the key that hung on it is gone."""
        self.node = self.node.replace(lease=0, is_present=False, life=None)

    def _finish(self, request: Request) -> None:
        """Take note that what was asked is done."""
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
        """Take what there is."""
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
        """Take who has the lord's key."""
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
            self.resign("the key of its title is not as it was written", self.now)
        elif not node.term and term > node.lapsed and node.state == FOLLOWER:
            # A claim that was given up was carried out all the same.
            assert holder is not None, "it is this node"
            self._take_title(term, holder.revision)

    def _compare(self, found: list[Member]) -> None:
        """Take who is there."""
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
        """A request has failed, or its answer was late: ask the next server."""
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
            self.act(Tell(f"{self.rules.servers[server]} {why}"), Show())
        self._note(server, Trouble(why, told))

    def _praise(self, flight: Flight) -> None:
        """A server has answered."""
        trouble = self.node.troubles[flight.server]
        self.node = self.node.replace(fails=0)
        if trouble is not None and trouble.text:
            if self.now >= trouble.told + TROUBLE_EVERY // 10 or trouble.told < 0:
                self.act(Tell(f"{self.rules.servers[flight.server]} answers again"), Show())
            self._note(flight.server, Trouble("", trouble.told))

    def _note(self, server: int, trouble: Trouble) -> None:
        troubles = list(self.node.troubles)
        troubles[server] = trouble
        self.node = self.node.replace(troubles=tuple(troubles))
