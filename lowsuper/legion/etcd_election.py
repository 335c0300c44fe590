"""Who is the lord, where etcd elects: the decisions of one node in one legion, as plain values.

There is one key for the lord of a legion. A node becomes the lord by writing it, in a transaction
that wants it to be as it was seen before, and stays the lord by writing it again, in a transaction
that wants it to be its own. A second key of each node, on a lease of etcd's, says that the node is
there; nothing but hooks and preference rests on that.

What makes two lords impossible, however requests are delayed, lost or answered late:

1. A lord counts on its key for its `ttl`, less a margin, from when it *sent* what has written it.
   That is the lease that the master is told; at its end nothing of the daemons is left.
2. Another node writes the key of a lord only if it has not changed for the lord's `ttl` since it
   was *seen* as it is, by the clock of the one that looks: so after the end of the lease.
3. A lord deletes its key, which others then need not wait for, only when the master has said that
   nothing of the daemons is left. If that is not said, the others wait.
4. Each claim has a term of its own, and a request is for one term: what comes late, when the term
   is over, changes nothing.

The key of the lord is not on a lease of etcd's. How long such a lease lasts is the word of one
server, the leader: one that was stuck (a slow disk is enough) may end leases that were kept alive
all the time (etcd's issues 12528 and 15247). A transaction is the word of a majority.

The valor is a preference: a lord steps down for a node with a higher one. All times are
CLOCK_BOOTTIME in nanoseconds, which counts a suspend; no clock is compared with another node's.
"""

from __future__ import annotations

from lowsuper.core.units import SECOND, Ns, format_duration
from lowsuper.legion.etcd_answers import Answers, bound, haste, margin, who
from lowsuper.legion.etcd_states import (
    LANES,
    LIFE,
    TITLE,
    WATCH,
    WORK,
    Ask,
    Beat,
    Begin,
    Claim,
    Flight,
    Grant,
    Heartbeat,
    KeepAlive,
    Lease,
    Look,
    Member,
    Node,
    Occur,
    Present,
    Release,
    Revoke,
    Watch,
    Wrote,
)
from lowsuper.legion.states import (
    ENDED,
    FOLLOWER,
    LORD,
    RESIGNING,
    SUSPENDED,
    Busy,
    End,
    HookFailed,
    Quit,
    Show,
    Tell,
    WakeAt,
    Woke,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.legion.etcd_states import Action, Event, Request, Rules

    Result = tuple[Node, tuple[Action, ...]]


GOODBYE = Ns(2 * SECOND)  # for giving the lease back, if etcd does not answer
WATCH_FOR = Ns(60 * SECOND)


def _grace(rules: Rules) -> Ns:
    """Return how long each better node has the chance to be the lord."""
    return rules.ttl // 3


def _settling(rules: Rules) -> Ns:
    """Return how long a better node has to be there before a lord steps down for it."""
    return min(3 * SECOND, rules.ttl // 4)


def _shunning(rules: Rules) -> Ns:
    """Return how long one that had the chance to be the lord, and did not take it, gets no other.

    It costs the daemons a restart to find out.
    """
    return 10 * rules.ttl


def step(rules: Rules, node: Node, event: Event, now: Ns) -> Result:
    """Return the new state and what is to be done, in order; the last action is a WakeAt.

    Args:
        rules: what is configured.
        node: the state.
        event: what happened.
        now: CLOCK_BOOTTIME in nanoseconds; never less than at the step before.
    """
    if node.state == ENDED:
        return node, ()
    turn = _Turn(rules, node, now)
    turn.lapse(rules.ttl, "etcd did not answer in time")
    match event:
        case Begin():
            turn.node = turn.node.replace(troubles=(None,) * len(rules.servers))
            turn.act(Occur("setup"))
        case Busy() | HookFailed() | Quit():
            turn.hear_master(event)
        case Woke():
            pass  # what there is to do is found below
        case Wrote():
            turn.hear_wrote(event)
        case Heartbeat():
            turn.hear_heartbeat(event)
        case _:
            turn.hear(event)
    turn.decide()
    return turn.finish()


class _Turn(Answers):
    """One step: what it has decided so far."""

    def finish(self) -> Result:
        """Return the result of the step."""
        if self.node.state == ENDED:
            return self.node, tuple(self.actions)
        return self.node, (*self.actions, WakeAt(self._next_wake()))

    def decide(self) -> None:
        """Do what the state and the time ask for."""
        self._time_out()
        if self.node.state == RESIGNING and (
            not self.node.busy or self.now >= self.last_moment(margin(self.rules))
        ):
            self._abdicate()
        if self.node.quits and self.node.state in (FOLLOWER, SUSPENDED):
            self._say_goodbye()
            return
        if self.node.state == SUSPENDED and 0 < self.node.suspended <= self.now:
            self.node = self.node.replace(state=FOLLOWER, look=self.now)
            self.act(Tell("this node is back in the legion"), Show())
        self._rise()
        if self.node.state == LORD:
            self._stay()
        self._ask()

    def _time_out(self) -> None:
        for lane in LANES:
            flight = getattr(self.node, lane)
            if flight is not None and self.now >= flight.sent + flight.bound:
                self.node = self.node.replace(**{lane: None})
                self.fail(lane, flight, f"did not answer in {format_duration(flight.bound)}")
        if self.node.shunned and self.now >= self.node.shun:
            self.node = self.node.replace(shunned=frozenset())
        node = self.node
        if node.lease and self.now >= node.alive + 2 * self.rules.ttl:
            # No server knows it, or says so.
            self.bury_lease()

    def _abdicate(self) -> None:
        """Nothing of the daemons is left, or the guard has seen to it."""
        node = self.node
        self.act(Tell(f"this node is not the lord any more: {node.why}"), Occur("unlord"), Show())
        # If it is not sure that nothing is left, only time tells: the others have to wait.
        dropped = 0 if node.busy else node.term
        lapsed = node.term or node.lapsed
        self.node = node.replace(
            state=FOLLOWER, until=0, dropped=dropped, lapsed=lapsed, term=0, title=None, work=None
        )
        self.keep_out()

    def leave(self) -> None:
        """Give the lease back, and with it the key of this node."""
        lease = self.node.lease
        if lease:
            self.bury_lease()
            self.node = self.node.replace(revoke=lease, work=None)

    def _say_goodbye(self) -> None:
        """Delete what is this node's; if etcd does not answer it runs out."""
        node = self.node
        if not node.leave_by:
            claim = None if node.work is None else node.work.request
            term = claim.term if isinstance(claim, Claim) else node.term
            if term:
                # Its key, or about to be, but it was not the lord yet.
                self.node = node.replace(dropped=term, lapsed=term, term=0, title=None, work=None)
            self.leave()
            self.node = self.node.replace(leave_by=self.now + GOODBYE)
        node = self.node
        if (node.revoke or node.dropped) and self.now < node.leave_by:
            self._ask()
            return
        self.act(Occur("death"))
        self.node = self.node.replace(state=ENDED)
        self.act(Show(), End())

    def _find_until(self) -> Ns:
        """Return until when nobody else writes the key, less the margin."""
        if self.node.proved < 0:
            return -1
        return self.node.proved + self.rules.ttl - margin(self.rules)

    def _rise(self) -> None:
        """Become the lord if the key is this node's, and it lasts."""
        node, rules = self.node, self.rules
        until = self._find_until()
        if node.state != FOLLOWER or not node.term or until - rules.patience <= self.now:
            return
        self.node = node.replace(
            state=LORD, until=until, leased=until, busy=True, asked=self.now, why=""
        )
        self.act(Tell("this node is the lord now"), Occur("lord"), Lease(until, node.token), Show())

    def _stay(self) -> None:
        """Go on to be the lord, or not."""
        node, rules = self.node, self.rules
        better = None if rules.nopreempt else self._find_better(rules.valor)
        if better is not None:
            self.resign(f"{better.name} has a higher valor")
            return
        until = self._find_until()
        if until > node.until:
            asked = node.asked or self.now
            self.node = node.replace(until=until, leased=until, busy=True, asked=asked)
            self.act(Lease(until, node.token), Show())

    def _find_better(self, valor: int) -> Member | None:
        """Return who the title should be given to."""
        node = self.node
        settled = self.now - _settling(self.rules)
        return next(
            (
                m
                for m in node.members
                if m.valor > valor and m.since <= settled and m.uuid not in node.shunned
            ),
            None,
        )

    # What is asked.

    def _ask(self) -> None:
        """Send what there is to ask, one request of each lane at a time."""
        if self.now < self.node.pause:
            return
        for lane, choose in (
            (TITLE, self._choose_title),
            (LIFE, self._choose_life),
            (WORK, self._choose_work),
        ):
            if getattr(self.node, lane) is None:
                request = choose()
                if request is not None:
                    self._send(lane, request, haste(self.rules)[1] if lane == TITLE else 0)
        node = self.node
        if node.watch is None and node.lease and node.looked >= 0 and self.now >= node.watch_at:
            self._send(WATCH, Watch(node.revision), WATCH_FOR)

    def _choose_title(self) -> Request | None:
        node = self.node
        is_wanted = node.term and node.state in (FOLLOWER, LORD)
        return Beat(node.term) if is_wanted and self.now >= node.beat else None

    def _choose_life(self) -> Request | None:
        node = self.node
        if node.state == SUSPENDED or node.leave_by:
            return None
        if not node.lease:
            return Grant(-(-self.rules.ttl // SECOND))
        return KeepAlive(node.lease) if self.now >= node.renew else None

    def _choose_work(self) -> Request | None:
        node = self.node
        if node.dropped:
            return Release(node.dropped)
        if node.revoke:
            return Revoke(node.revoke)
        if not node.lease:
            return None
        request: Request | None = None
        if not node.is_present:
            request = Present(node.lease)
        elif self.now >= node.look:
            request = Look()
        elif self._may_claim() and self.now >= self._claim_at():
            request = self._claim()
        return request

    def _claim(self) -> Claim:
        better = self._list_better()
        if better:
            shunned = self.node.shunned.union(m.uuid for m in better)
            self.node = self.node.replace(shunned=shunned, shun=self.now + _shunning(self.rules))
        holder = self.node.holder
        return Claim(self.node.serial + 1, 0 if holder is None else holder.revision)

    def _may_claim(self) -> bool:
        node, rules = self.node, self.rules
        return (
            rules.valor > 0
            and node.state == FOLLOWER
            and not node.quits
            and not node.term
            and not node.dropped
            and node.looked >= 0
        )

    def _list_better(self) -> list[Member]:
        """Return who should be the lord rather than this node."""
        me = (self.rules.valor, self.rules.uuid)
        passed = self.node.shunned | {who(self.node.holder)}
        return [m for m in self.node.members if (m.valor, m.uuid) > me and m.uuid not in passed]

    def _claim_at(self) -> Ns:
        """Return when it is this node's turn: each better one has some time to be first."""
        node = self.node
        free = node.changed + (0 if node.holder is None else node.holder.ttl)
        better = self._list_better()
        since = max((m.since for m in better), default=0)
        return max(free, since) + len(better) * _grace(self.rules)

    def _send(self, lane: str, request: Request, most: Ns = 0) -> None:
        node = self.node
        serial = node.serial + 1
        flight = Flight(serial, node.server, self.now, most or bound(self.rules), request)
        self.node = node.replace(serial=serial, **{lane: flight})
        self.act(Ask(lane, flight))

    def _next_wake(self) -> Ns:
        node, rules = self.node, self.rules
        flights = [flight for lane in LANES if (flight := getattr(node, lane))]
        times = [flight.sent + flight.bound for flight in flights]
        if node.state == LORD:
            times.append(node.until - rules.patience)
            times += [m.since + _settling(rules) for m in node.members if m.valor > rules.valor]
            if node.asked:
                times.append(node.asked + rules.ttl)
            if node.shunned:
                times.append(node.shun)
        elif node.state == RESIGNING:
            times.append(self.last_moment(margin(self.rules)))
        elif node.state == SUSPENDED and node.suspended:
            times.append(node.suspended)
        if node.leave_by:
            times.append(node.leave_by)
        if node.term:
            times.append(max(node.pause, node.beat))
        times.append(max(node.pause, node.renew))
        times.append(max(node.pause, node.look))
        if self._may_claim():
            times.append(max(node.pause, self._claim_at()))
        times.append(max(node.pause, node.watch_at))
        return min((time for time in times if time > self.now), default=self.now + rules.ttl)
