"""State machine that elects the lord (leader) of a legion over UDP.

Among lowsuper nodes, votes are binding. A node promises not to change its vote until `tolerance`
after the last packet from its candidate, or until the candidate votes for another node. It
acknowledges the candidate's latest packet, so the candidate knows when the promise expires. A node
with a quorum of votes, including its own, becomes lord; its lease expires a safety margin before
the promises do. Any two majorities share a node, which has only one vote, so no network partition
can produce two lords. Nodes need not agree on the membership.

If a member runs uWSGI or an early lowsuper release, uWSGI's rules apply: the highest valor
(priority) wins, then the highest UUID, and all members must agree on the membership checksum and
the vote. lowsuper nodes then acknowledge the packets of all members. An acknowledgment proves that
the peer counts this node as a member until `tolerance` after the packet was sent, and so accepts no
lord that excludes this node. Switching between the two modes takes one `tolerance`, during which
old promises expire.

In both modes:

- A lord votes for itself until all its daemons have exited. No node becomes lord while another
  member claims that role.
- A newly started node may have forgotten earlier promises. For `tolerance` it votes only for an
  existing lord, unless enough nodes agree to rule out an unknown one.

Timeouts use CLOCK_BOOTTIME. Only uWSGI's packet age check compares the clocks of two nodes.
"""

from __future__ import annotations

from lowsuper.core.units import SECOND, format_duration
from lowsuper.legion.election_states import (
    Begin,
    Heard,
    Lease,
    Member,
    Memory,
    Node,
    Occur,
    Remember,
    Send,
    Tomb,
)
from lowsuper.legion.hearing import WARN_EVERY, count
from lowsuper.legion.packet import NOBODY, sum_of
from lowsuper.legion.speaking import Speaking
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
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns
    from lowsuper.legion.election_states import Action, Event, Rules

    Result = tuple[Node, tuple[Action, ...]]
    Vote = tuple[int, str]  # valor and uuid


def margin(rules: Rules) -> Ns:
    """Return the margin subtracted from a lease to allow for clock drift and kill latency."""
    return min(SECOND, rules.tolerance // 10)


def step(rules: Rules, node: Node, event: Event, now: Ns, wall: int) -> Result:
    """Process one event and return the new state and the actions to execute, in order.

    The last action is a `SetTimer`, unless the node has left the legion. `now` is CLOCK_BOOTTIME in
    nanoseconds and must not decrease. `wall` is Unix time in seconds and may jump.
    """
    if node.state == ENDED:
        return node, ()
    turn = _Turn(rules, node, now, wall)
    turn.lapse(rules.tolerance, "too few nodes are reachable")
    match event:
        case Begin():
            turn.begin(event.memory)
        case Heard():
            turn.hear(event.packet)
        case Busy() | HookFailed() | Quit():
            turn.hear_master(event)
        case _:
            pass  # timers are handled below
    turn.decide()
    return turn.finish()


def listening(rules: Rules) -> Ns:
    """Return how long a newly started node waits before it helps to elect a new lord."""
    return rules.tolerance if rules.quorum > 1 else 2 * rules.freq


def is_waiting(rules: Rules, node: Node, now: Ns) -> bool:
    """Return whether the node is still waiting for its previous run's promises to expire."""
    return not node.settled and now < node.since + listening(rules)


def is_plain(rules: Rules, members: list[Member]) -> bool:
    """Return whether binding votes apply: all members support them and the quorum is above 1."""
    return rules.quorum > 1 and all(m.wish for m in members)


def find_proof(members: list[Member], count: int) -> Ns:
    """Return the latest time at which `count` members were provably alive, or -1.

    A restarted node has a new UUID and temporarily appears as two members. To count it once,
    require that each member was already known at that time and acknowledged a packet sent then or
    later.
    """
    for at in sorted({m.reached for m in members}, reverse=True):
        if sum(m.since <= at <= m.reached for m in members) >= count:
            return at
    return -1


def _has_met_all(rules: Rules, members: list[Member], checksum: int) -> bool:
    """Return whether enough members are known to rule out an unknown current or past lord.

    The quorum is assumed to be a majority, which bounds the size of the legion. Once that many
    nodes agree on the membership, all outstanding promises are known.
    """
    return (
        rules.quorum > 1
        and len(members) + 1 >= 2 * rules.quorum - 1
        and all(m.checksum == checksum for m in members)
        # All were seen after the newest joined, so no two are runs of the same node.
        and min(m.seen for m in members) >= max(m.since for m in members)
    )


def _checksum(rules: Rules, node: Node) -> int:
    total = sum_of(rules.valor, rules.uuid)
    for m in node.members:
        if m.counts:
            total += sum_of(m.valor, m.uuid)
    return total % (1 << 64)


class _Turn(Speaking):
    """Computes the new state and the actions for one event of the UDP election."""

    def begin(self, memory: Memory | None) -> None:
        """Start the election, restoring the promises saved by the previous agent."""
        now = self.now
        self.node = self.node.replace(since=now, due=now, heard=now, rejoined=now)
        self.act(Occur("setup"))
        # An old record may be outdated: a later agent may have run without saving its promises.
        if memory is None or not now - self.rules.tolerance <= memory.at <= now:
            return
        self.node = self.node.replace(settled=True, loose=memory.loose)
        chosen = memory.chosen
        if chosen is not None:
            vote = chosen.valor, chosen.uuid
            self.node = self.node.replace(members=(chosen,), vote=vote, is_sworn=True)

    def finish(self) -> Result:
        """Return the new state and the accumulated actions."""
        actions = tuple(self.actions)
        if any(isinstance(action, Send | Lease) for action in actions):
            actions = (Remember(self._remember()), *actions)
        if self.node.state == ENDED:
            return self.node, actions
        return self.node, (*actions, WakeAt(max(self.now, self._next_wake())))

    def _remember(self) -> Memory | None:
        """Return the promises to save, or None if a restarted agent must wait them out."""
        node, rules = self.node, self.rules
        if node.state in (LORD, RESIGNING, SUSPENDED) or is_waiting(rules, node, self.now):
            return None
        if not node.is_sworn or rules.quorum <= 1:
            return None
        chosen = next((m for m in node.members if m.uuid == node.vote[1]), None)
        if chosen is not None:
            # The vote stays binding until the candidate withdraws or times out.
            chosen = chosen.replace(vote=node.vote, reached=-1, scroll="")
        return Memory(self.now, node.loose, chosen)

    def decide(self) -> None:
        """Apply pending state transitions, run the election and send a packet if one is due."""
        self._forget()
        if self.node.state == RESIGNING and (
            not self.node.busy or self.now >= self.last_moment(margin(self.rules))
        ):
            self._abdicate()
        if self.node.quits and self.node.state in (FOLLOWER, SUSPENDED):
            self._say_goodbye()
            return
        if self.node.state == SUSPENDED:
            if self.now < self.node.suspended or self.node.suspended == 0:
                return
            # Promises made before the suspension may still be valid, as after a restart.
            self.node = self.node.replace(
                state=FOLLOWER, since=self.now, settled=False, due=self.now
            )
            self.act(Tell("this node rejoined the legion"), Show())
        self._elect()
        self.announce()

    def _forget(self) -> None:
        """Remove expired members, tombstones and records of sent packets."""
        tolerance = self.rules.tolerance
        for member in self.node.members:
            if self.now - member.seen > tolerance:
                if not member.seq:
                    # Its packets can be replayed until they fail the age check.
                    until = self.now + self.rules.skew * SECOND
                    self.entomb(Tomb(member.uuid, 0, member.unix, until))
                if member.lord and not member.seq:
                    # A partitioned uWSGI lord notices the partition later than this node.
                    self.fade(self.now + self.rules.freq)
                self.remove(member, f"no packet received for {format_duration(tolerance)}")
        node = self.node
        if any(tomb.until < self.now for tomb in node.tombs):
            self.node = node.replace(tombs=tuple(t for t in node.tombs if t.until >= self.now))
        if node.sent and node.sent[0].at < self.now - tolerance:
            sent = tuple(s for s in node.sent if s.at >= self.now - tolerance)
            self.node = self.node.replace(sent=sent)

    def _abdicate(self) -> None:
        """Become a follower after the daemons have exited or the guard has killed them."""
        node = self.node
        self.act(Tell(f"this node is no longer the lord: {node.why}"), Occur("unlord"), Show())
        self.node = node.replace(state=FOLLOWER, lord=0, until=0, due=self.now, vote=(0, NOBODY))
        self.keep_out()

    def leave(self) -> None:
        """Notify the other nodes that this node is leaving temporarily."""
        self.send(dead=True)

    def _say_goodbye(self) -> None:
        if self.node.state == FOLLOWER:
            self.send(dead=True)
        self.act(Occur("death"))
        self.node = self.node.replace(state=ENDED)
        self.act(Show(), End())

    # Choosing the lord.

    def _elect(self) -> None:
        rules, node = self.rules, self.node
        members = [m for m in node.members if m.counts]
        plain = is_plain(rules, members)
        me = (rules.valor, rules.uuid)
        best = self._find_best(members, plain=plain)
        checksum = _checksum(rules, node)
        if _has_met_all(rules, members, checksum):
            node = self.node = node.replace(settled=True)
        if plain:
            self._vote(members, best, checksum, plain=True)
            vote = self.node.vote
            votes = 1 + sum(m.vote == vote for m in members) if vote[0] else 0
        else:
            agree = all(m.checksum == checksum and m.vote == best for m in members)
            votes = 1 + len(members) if best[0] and agree else 0
        if (best, checksum, votes) != (node.best, node.checksum, node.votes):
            self.act(Show())
        due = self.now if plain and best != node.best else self.node.due
        node = self.node = self.node.replace(best=best, votes=votes, due=due)
        if votes and votes >= rules.quorum and not node.joined and node.state != RESIGNING:
            self.node = node.replace(joined=True)
            self.act(Occur("join"))
        if self.node.state == LORD:
            self._stay(members, best, checksum, plain=plain)
        if self.node.state == FOLLOWER and best == me:
            self._rise(members, plain=plain)
        if self.node.state == FOLLOWER:
            self._warn()
        self._vote(members, best, checksum, plain=plain)

    def _find_best(self, members: list[Member], *, plain: bool) -> Vote:
        """Return the valor and UUID of the highest-ranking candidate."""
        rules, node = self.rules, self.node
        # A node is not a candidate if it lacks a quorum, recently lost an election, or has
        # `nopreempt` set while another node is lord.
        stands = (
            not plain
            or node.state == LORD
            or (
                self.now >= node.shy
                and len(members) + 1 >= rules.quorum
                and not (rules.nopreempt and any(m.lord for m in members))
            )
        )
        candidates = [(rules.valor, rules.uuid)] if rules.valor and stands else []
        candidates += [
            (m.valor, m.uuid)
            for m in members
            if m.valor and (not plain or m.lord or m.wish == m.uuid)
        ]
        return max(candidates, key=_rank, default=(0, NOBODY))

    def _stay(self, members: list[Member], best: Vote, checksum: int, *, plain: bool) -> None:
        """Renew the lord's lease, or resign if outranked or without a quorum."""
        rules = self.rules
        me = (rules.valor, rules.uuid)
        if best != me and self._is_wanted(members, best, checksum, plain=plain):
            name = next(m.name for m in members if m.uuid == best[1])
            self.resign(f"{name} has a higher {'valor' if best[0] > me[0] else 'uuid'}")
            return
        if len(members) + 1 < rules.quorum:
            have = count(len(members) + 1, "node")
            self.resign(f"no quorum: {have}, {rules.quorum} needed")
            return
        # uWSGI makes no promises: once its checksum excludes this node, it may elect another.
        without = (checksum - sum_of(*me)) % (1 << 64)
        lost = sum(not m.seq and m.checksum == without and m.vote != me for m in members)
        if len(members) - lost + 1 < rules.quorum:
            self.resign("the other nodes are not receiving this node's packets", self.now)
            return
        until = self._find_until(members, plain=plain)
        if self._is_longer(until):
            asked = self.node.asked or self.now
            self.node = self.node.replace(until=until, leased=until, busy=True, asked=asked)
            self.act(Lease(until), Show())

    def _is_wanted(self, members: list[Member], best: Vote, checksum: int, *, plain: bool) -> bool:
        """Return whether a better node would be elected if this one stepped down."""
        if best[1] == NOBODY:
            return False
        wishes = [m.wish == best[1] if m.wish else m.vote == best for m in members]
        if plain:
            return 1 + sum(wishes) >= self.rules.quorum
        agree = all(wishes) and all(m.checksum == checksum for m in members)
        return agree and 1 + len(members) >= max(1, self.rules.quorum)

    def _is_longer(self, until: Ns) -> bool:
        """Return whether `until` extends the previous lease enough to justify a new one.

        This also applies to a new lord's first lease: the time remaining from the previous lease is
        too short to run a daemon.
        """
        return until >= self.node.leased + self.rules.freq // 4

    def _find_until(self, members: list[Member], *, plain: bool) -> Ns:
        """Return the lease expiry that a quorum's promises allow, or -1 without a quorum."""
        rules = self.rules
        needed, proof = rules.quorum, self.now
        if plain:
            members = self._list_voters(members)
            needed = self._find_quorum(members)
            members = [m for m in members if m.quorum <= needed]
        if needed > 1:
            proof = find_proof(members, needed - 1)
        return (
            proof + rules.tolerance - margin(rules) if proof >= 0 and needed >= rules.quorum else -1
        )

    def _rise(self, members: list[Member], *, plain: bool) -> None:
        """Become lord if this node has won the election and no other lord can be active."""
        rules, node = self.rules, self.node
        if (
            not (self._has_votes(members) if plain else self._has_agreement(members))
            or node.quits
            or is_waiting(rules, node, self.now)
            or any(m.lord for m in node.members if m.counts)
            or self.now < node.fading
        ):
            return
        until = self._find_until(members, plain=plain)
        if until - rules.patience <= self.now or not self._is_longer(until):
            return  # wait for the next packet to be acknowledged
        self.node = node.replace(
            state=LORD,
            lord=max(1, self.wall),
            until=until,
            leased=until,
            busy=True,
            asked=self.now,
            due=self.now,
            warned=0,
        )
        self.act(
            Tell(f"this node is now the lord, with {count(node.votes, 'vote')}"),
            Occur("lord"),
            Lease(until),
            Show(),
        )

    def _list_voters(self, members: list[Member]) -> list[Member]:
        """Return the members that have voted for this node during its current candidacy.

        Votes for an earlier candidacy were released when this node withdrew.
        """
        node = self.node
        if node.vote[1] != self.rules.uuid:
            return []
        return [m for m in members if m.vote == node.vote and m.reached >= node.stood]

    def _find_quorum(self, voters: list[Member]) -> int:
        """Return the smallest quorum that the votes reach, or 0 if they reach none.

        A vote counts only towards a quorum at least as large as the voter's configured quorum.
        """
        for needed in range(self.rules.quorum, len(voters) + 2):
            if 1 + sum(m.quorum <= needed for m in voters) >= needed:
                return needed
        return 0

    def _has_votes(self, members: list[Member]) -> bool:
        """Return whether a quorum has promised to vote only for this node."""
        is_free = self.node.is_sworn and self.is_free()
        voters = [m for m in self._list_voters(members) if m.is_firm]
        return is_free and self._find_quorum(voters) > 0

    def _has_agreement(self, members: list[Member]) -> bool:
        """Return whether all members vote for this node, as uWSGI's election rules require."""
        rules, node = self.rules, self.node
        return (
            node.votes >= max(1, rules.quorum)
            and not self._is_bound(members)
            # An expired vote may predate the election of another lord.
            and not any(
                m.seq and m.reached < self.now - rules.tolerance + margin(rules) for m in members
            )
        )

    def _warn(self) -> None:
        rules, node = self.rules, self.node
        have = 1 + sum(m.counts for m in node.members)
        if have >= rules.quorum or is_waiting(rules, node, self.now):
            return
        if node.warned and self.now < node.warned + WARN_EVERY:
            return
        self.node = node.replace(warned=self.now)
        silence = self.now - node.heard
        since = ""
        if silence > 2 * rules.freq:
            since = f"; no packet received for {format_duration(silence)}"
        self.act(Tell(f"no quorum: {count(have, 'node')}, {rules.quorum} needed{since}"))

    # Votes.

    def _is_bound(self, members: list[Member]) -> bool:
        """Return whether another node may still rely on this node's vote."""
        node = self.node
        if not node.is_sworn or node.vote[1] == self.rules.uuid:
            return False
        chosen = next((m for m in members if m.uuid == node.vote[1]), None)
        return chosen is not None and (chosen.lord != 0 or chosen.vote[1] == chosen.uuid)

    def _choose(self, members: list[Member], best: Vote, *, plain: bool) -> Vote:
        """Return the candidate to vote for."""
        rules, node = self.rules, self.node
        if node.state in (LORD, RESIGNING):
            return (rules.valor, rules.uuid)
        if self._is_bound(members):
            return node.vote
        lords = [(m.valor, m.uuid) for m in members if m.lord]
        if plain and lords:
            return max(lords, key=_rank)
        if is_waiting(rules, node, self.now) and best not in lords:
            return (0, NOBODY)
        return best

    def _vote(self, members: list[Member], best: Vote, checksum: int, *, plain: bool) -> None:
        """Update the vote, and schedule a packet if the vote or the membership has changed."""
        rules, node = self.rules, self.node
        vote = self._choose(members, best, plain=plain)
        is_kept = node.is_sworn and (self._is_bound(members) or node.state in (LORD, RESIGNING))
        if vote != node.vote and vote[1] == rules.uuid:
            node = node.replace(stood=self.now)
        if (vote, checksum) != (node.vote, node.checksum):
            node = node.replace(vote=vote, checksum=checksum, due=self.now)
        self.node = node.replace(is_sworn=plain or is_kept)
        if plain and node.state == FOLLOWER and vote[1] == rules.uuid:
            self._doubt(members)

    def _doubt(self, members: list[Member]) -> None:
        """Withdraw as a candidate after losing an election, so that another node can win."""
        rules, node = self.rules, self.node
        if any(m.vote == (0, NOBODY) for m in members) or self._has_votes(members):
            return
        # Some votes may still be bound to a dead lord.
        is_clear = all(m.vote == node.vote for m in members)
        if self.now >= node.stood + (2 * rules.freq if is_clear else rules.tolerance + rules.freq):
            self.node = node.replace(vote=(0, NOBODY), shy=self.now + rules.tolerance, due=self.now)

    def _next_wake(self) -> Ns:
        rules, node = self.rules, self.node
        times = [m.seen + rules.tolerance + 1 for m in node.members]
        times += [at for at in (node.fading, node.shy) if at > self.now]
        if node.state == SUSPENDED:
            times.append(node.suspended or self.now + rules.tolerance)
        else:
            times.append(self.next_send(node))
        if node.state == LORD:
            times.append(node.until - rules.patience)
            if node.asked:
                times.append(node.asked + rules.tolerance)
        elif node.state == RESIGNING:
            times.append(self.last_moment(margin(rules)))
        elif self.now < node.since + listening(rules):
            times.append(node.since + listening(rules))
        return min(times)


def _rank(candidate: Vote) -> tuple[int, bytes]:
    """Return a candidate's sort key: valor, then UUID bytes, as in uWSGI."""
    valor, uuid = candidate
    return valor, uuid.encode("utf-8", "surrogateescape")
