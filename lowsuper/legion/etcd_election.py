"""State machine that elects the lord (leader) of a legion through etcd.

Each legion has one lord key. A node becomes lord by writing that key with compare-and-swap, and
remains lord by rewriting it as long as it still holds the node's own value. Each node also has a
member key, attached to an etcd lease, which affects only hooks and the preference among candidates.

These rules prevent two lords even if requests are delayed or lost:

- A lord relies on its key for `ttl` minus a margin, measured from when it *sent* the write. The
  master receives this deadline as its lease and ensures that no daemon outlives it.
- Another node overwrites the key only after it has *seen* the key unchanged for the lord's `ttl` on
  its own clock, and therefore after the lease has expired.
- A lord deletes its key, allowing an immediate takeover, only after the master confirms that all
  its daemons have exited.
- Every claim has a new term number and every request names its term, so a request that arrives
  after its term has no effect.

The lord key is not attached to an etcd lease. The etcd leader alone decides when leases expire, and
after a stall (such as a slow disk) it may revoke leases that were renewed in time (etcd issues
12528 and 15247). A transaction, in contrast, requires a majority.

A lord steps down for a node with a higher valor (priority). All times are CLOCK_BOOTTIME in
nanoseconds, which includes suspend. Clocks of different nodes are never compared.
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


GOODBYE = Ns(2 * SECOND)  # time allowed for removing this node's keys at shutdown
WATCH_FOR = Ns(60 * SECOND)


def _grace(rules: Rules) -> Ns:
    """Return the head start that each higher-ranking node gets to claim the lord key."""
    return rules.ttl // 3


def _settling(rules: Rules) -> Ns:
    """Return how long a higher-valor node must be a member before the lord yields to it."""
    return min(3 * SECOND, rules.ttl // 4)


def _shunning(rules: Rules) -> Ns:
    """Return how long to ignore a candidate that failed to claim the lord key in time.

    Every attempt to yield to such a candidate restarts the daemons.
    """
    return 10 * rules.ttl


def step(rules: Rules, node: Node, event: Event, now: Ns) -> Result:
    """Process one event and return the new state and the actions to execute, in order.

    The last action is a `SetTimer`, unless the node has left the legion. `now` is CLOCK_BOOTTIME in
    nanoseconds and must not decrease.
    """
    if node.state == ENDED:
        return node, ()
    turn = _Turn(rules, node, now)
    turn.lapse(rules.ttl, "etcd did not respond in time")
    match event:
        case Begin():
            turn.node = turn.node.replace(troubles=(None,) * len(rules.servers))
            turn.act(Occur("setup"))
        case Busy() | HookFailed() | Quit():
            turn.hear_master(event)
        case Woke():
            pass  # timers are handled below
        case Wrote():
            turn.hear_wrote(event)
        case Heartbeat():
            turn.hear_heartbeat(event)
        case _:
            turn.hear(event)
    turn.decide()
    return turn.finish()


class _Turn(Answers):
    """Computes the new state and the actions for one event of the etcd election."""

    def finish(self) -> Result:
        """Return the new state and the accumulated actions."""
        if self.node.state == ENDED:
            return self.node, tuple(self.actions)
        return self.node, (*self.actions, WakeAt(self._next_wake()))

    def decide(self) -> None:
        """Apply timeouts and pending state transitions, then send the requests that are due."""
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
            self.act(Tell("this node rejoined the legion"), Show())
        self._rise()
        if self.node.state == LORD:
            self._stay()
        self._ask()

    def _time_out(self) -> None:
        for lane in LANES:
            flight = getattr(self.node, lane)
            if flight is not None and self.now >= flight.sent + flight.bound:
                self.node = self.node.replace(**{lane: None})
                self.fail(lane, flight, f"request timed out after {format_duration(flight.bound)}")
        if self.node.shunned and self.now >= self.node.shun:
            self.node = self.node.replace(shunned=frozenset())
        node = self.node
        if node.lease and self.now >= node.alive + 2 * self.rules.ttl:
            # No server has confirmed the lease for too long; assume that it has expired.
            self.bury_lease()

    def _abdicate(self) -> None:
        """Become a follower after the daemons have exited or the guard has killed them."""
        node = self.node
        self.act(Tell(f"this node is no longer the lord: {node.why}"), Occur("unlord"), Show())
        # If daemons may still be running, keep the key so that other nodes wait for the TTL.
        dropped = 0 if node.busy else node.term
        lapsed = node.term or node.lapsed
        self.node = node.replace(
            state=FOLLOWER, until=0, dropped=dropped, lapsed=lapsed, term=0, title=None, work=None
        )
        self.keep_out()

    def leave(self) -> None:
        """Revoke the etcd lease, which deletes this node's member key."""
        lease = self.node.lease
        if lease:
            self.bury_lease()
            self.node = self.node.replace(revoke=lease, work=None)

    def _say_goodbye(self) -> None:
        """Delete this node's keys and stop; if etcd is unreachable, leave them to expire."""
        node = self.node
        if not node.leave_by:
            claim = None if node.work is None else node.work.request
            term = claim.term if isinstance(claim, Claim) else node.term
            if term:
                # The node is not lord yet, but holds the key or has a claim in flight.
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
        """Return the time until which this node can rely on holding the lord key, or -1."""
        if self.node.proved < 0:
            return -1
        return self.node.proved + self.rules.ttl - margin(self.rules)

    def _rise(self) -> None:
        """Become lord if this node holds the lord key and enough of its TTL remains."""
        node, rules = self.node, self.rules
        until = self._find_until()
        if node.state != FOLLOWER or not node.term or until - rules.patience <= self.now:
            return
        self.node = node.replace(
            state=LORD, until=until, leased=until, busy=True, asked=self.now, why=""
        )
        self.act(Tell("this node is now the lord"), Occur("lord"), Lease(until, node.token), Show())

    def _stay(self) -> None:
        """Renew the lord's lease, or resign in favor of a node with a higher valor."""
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
        """Return an eligible member with a higher valor, or None."""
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

    # Requests.

    def _ask(self) -> None:
        """Send the requests that are due, keeping at most one in flight per lane."""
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
        """Return the eligible members that outrank this node."""
        me = (self.rules.valor, self.rules.uuid)
        passed = self.node.shunned | {who(self.node.holder)}
        return [m for m in self.node.members if (m.valor, m.uuid) > me and m.uuid not in passed]

    def _claim_at(self) -> Ns:
        """Return when this node may claim the lord key; higher-ranking nodes go first."""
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
