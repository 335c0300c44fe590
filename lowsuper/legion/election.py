"""Who is the lord: the decisions of one node in one legion.

Among lowsuper nodes a vote is a promise. A node votes for one other at a time, and for nobody else
until `tolerance` after it has last heard that one, or until that one votes for another. A packet
echoes the last packet of the node that it votes for, so that this knows until when the promise
holds. A lord is who has the votes of a quorum, itself included; its lease ends a margin before the
promises do. Two quorums, each more than half of the nodes, have a node in common, and that votes
for one: so there are no two lords, whoever hears whom. Nodes need not agree on who the nodes are.

With a uWSGI (or an early lowsuper) among the nodes the election is uWSGI's: the highest valor, then
the greatest uuid; all known nodes must agree on who the nodes are (the checksum) and whom they
vote for. What makes two lords impossible there among lowsuper nodes: a packet echoes the last
packets of all members that its sender knows. That a packet of ours was echoed proves that its
receiver counts us as a member until `tolerance` after we sent it, and so agrees to no lord that
does not count us. Between the two ways lies a `tolerance` in which old promises run out.

In both of them:

1. A lord votes for itself until nothing of its daemons is left. Nobody becomes lord while a member
   says that it is the lord.
2. A node that has just started knows nothing of promises that it gave before: for `tolerance` it
   votes for nobody but a lord that there is, unless so many nodes agree that there is no other.

All rests on CLOCK_BOOTTIME. The only rule that compares clocks of two nodes is uWSGI's, of a
packet's age.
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
    """Return how much a lease ends before the promises it rests on, for clocks and kills."""
    return min(SECOND, rules.tolerance // 10)


def step(rules: Rules, node: Node, event: Event, now: Ns, wall: int) -> Result:
    """Return the new state and what is to be done, in order; the last action is a WakeAt.

    Args:
        rules: what is configured.
        node: the state.
        event: what happened.
        now: CLOCK_BOOTTIME in nanoseconds; never less than at the step before.
        wall: seconds since 1970, which may jump.
    """
    if node.state == ENDED:
        return node, ()
    turn = _Turn(rules, node, now, wall)
    turn.lapse(rules.tolerance, "too few nodes are heard")
    match event:
        case Begin():
            turn.begin(event.memory)
        case Heard():
            turn.hear(event.packet)
        case Busy() | HookFailed() | Quit():
            turn.hear_master(event)
        case _:
            pass  # what there is to do is found below
    turn.decide()
    return turn.finish()


def listening(rules: Rules) -> Ns:
    """Return how long a node that has started does not bring about a lord."""
    return rules.tolerance if rules.quorum > 1 else 2 * rules.freq


def is_waiting(rules: Rules, node: Node, now: Ns) -> bool:
    """Return whether promises that were given before the start may still hold."""
    return not node.settled and now < node.since + listening(rules)


def is_plain(rules: Rules, members: list[Member]) -> bool:
    """Return whether all members know that a vote is a promise."""
    return rules.quorum > 1 and all(m.wish for m in members)


def find_proof(members: list[Member], count: int) -> Ns:
    """Return the newest time at which so many nodes were there; -1: it is not known of so many.

    A node that starts anew has another uuid, and is two members for a while. Those are different
    nodes that were there at the same time: known by then, and reached by what was sent then.
    """
    for at in sorted({m.reached for m in members}, reverse=True):
        if sum(m.since <= at <= m.reached for m in members) >= count:
            return at
    return -1


def _has_met_all(rules: Rules, members: list[Member], checksum: int) -> bool:
    """Return whether there can be no lord that is not among the members, or was before.

    With more nodes than that, the quorum would not be more than half of them. From then on it is
    known what was promised to whom.
    """
    return (
        rules.quorum > 1
        and len(members) + 1 >= 2 * rules.quorum - 1
        and all(m.checksum == checksum for m in members)
        # Each was heard since the last one came: none is an earlier life of another.
        and min(m.seen for m in members) >= max(m.since for m in members)
    )


def _checksum(rules: Rules, node: Node) -> int:
    total = sum_of(rules.valor, rules.uuid)
    for m in node.members:
        if m.counts:
            total += sum_of(m.valor, m.uuid)
    return total % (1 << 64)


class _Turn(Speaking):
    """One step: what it has decided so far."""

    def begin(self, memory: Memory | None) -> None:
        """Begin to listen, with what an earlier life has promised."""
        now = self.now
        self.node = self.node.replace(since=now, due=now, heard=now, rejoined=now)
        self.act(Occur("setup"))
        # One that is old may not be that of the last life: others need not have left any.
        if memory is None or not now - self.rules.tolerance <= memory.at <= now:
            return
        self.node = self.node.replace(settled=True, loose=memory.loose)
        chosen = memory.chosen
        if chosen is not None:
            vote = chosen.valor, chosen.uuid
            self.node = self.node.replace(members=(chosen,), vote=vote, is_sworn=True)

    def finish(self) -> Result:
        """Return the result of the step."""
        actions = tuple(self.actions)
        if any(isinstance(action, Send | Lease) for action in actions):
            actions = (Remember(self._remember()), *actions)
        if self.node.state == ENDED:
            return self.node, actions
        return self.node, (*actions, WakeAt(max(self.now, self._next_wake())))

    def _remember(self) -> Memory | None:
        """Return what the next life has to know; None: it has to listen first."""
        node, rules = self.node, self.rules
        if node.state in (LORD, RESIGNING, SUSPENDED) or is_waiting(rules, node, self.now):
            return None
        if not node.is_sworn or rules.quorum <= 1:
            return None
        chosen = next((m for m in node.members if m.uuid == node.vote[1]), None)
        if chosen is not None:
            # It is bound to it until it hears something else of it, or nothing for long enough.
            chosen = chosen.replace(vote=node.vote, reached=-1, scroll="")
        return Memory(self.now, node.loose, chosen)

    def decide(self) -> None:
        """Do what the state and the time ask for."""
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
            # The promises that it gave before its goodbye hold, as before a start.
            self.node = self.node.replace(
                state=FOLLOWER, since=self.now, settled=False, due=self.now
            )
            self.act(Tell("this node is back in the legion"), Show())
        self._elect()
        self.announce()

    def _forget(self) -> None:
        """Drop what is too old."""
        tolerance = self.rules.tolerance
        for member in self.node.members:
            if self.now - member.seen > tolerance:
                if not member.seq:
                    # What it said may be sent again for as long as it is not too old.
                    until = self.now + self.rules.skew * SECOND
                    self.entomb(Tomb(member.uuid, 0, member.unix, until))
                if member.lord and not member.seq:
                    # If it is cut off it finds that out later than we do.
                    self.fade(self.now + self.rules.freq)
                self.remove(member, f"nothing was heard of it for {format_duration(tolerance)}")
        node = self.node
        if any(tomb.until < self.now for tomb in node.tombs):
            self.node = node.replace(tombs=tuple(t for t in node.tombs if t.until >= self.now))
        if node.sent and node.sent[0].at < self.now - tolerance:
            sent = tuple(s for s in node.sent if s.at >= self.now - tolerance)
            self.node = self.node.replace(sent=sent)

    def _abdicate(self) -> None:
        """Nothing of the daemons is left, or the guard has seen to it: tell the others."""
        node = self.node
        self.act(Tell(f"this node is not the lord any more: {node.why}"), Occur("unlord"), Show())
        self.node = node.replace(state=FOLLOWER, lord=0, until=0, due=self.now, vote=(0, NOBODY))
        self.keep_out()

    def leave(self) -> None:
        """Tell the others that this node is out for a while."""
        self.send(dead=True)

    def _say_goodbye(self) -> None:
        if self.node.state == FOLLOWER:
            self.send(dead=True)
        self.act(Occur("death"))
        self.node = self.node.replace(state=ENDED)
        self.act(Show(), End())

    # Who is to be the lord.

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
        """Return who should be the lord."""
        rules, node = self.rules, self.node
        # Who hears too few, or was not elected, knows that and stands back; so does who is asked
        # to, before a lord that is there.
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
        """Go on to be the lord, or not."""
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
        # A uWSGI gives no promises: if its checksum has us no more, it may elect another at once.
        without = (checksum - sum_of(*me)) % (1 << 64)
        lost = sum(not m.seq and m.checksum == without and m.vote != me for m in members)
        if len(members) - lost + 1 < rules.quorum:
            self.resign("the other nodes do not hear it", self.now)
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
        """Return whether a lease is worth to be told of.

        This holds for the first of a new lord as well: what the last one left of its promises is
        too little to run a daemon for.
        """
        return until >= self.node.leased + self.rules.freq // 4

    def _find_until(self, members: list[Member], *, plain: bool) -> Ns:
        """Return when the promises of a quorum end, less the margin."""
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
        """Become the lord if nothing stands against it."""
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
            return  # their echo of what is said now will do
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
            Tell(f"this node is the lord now, with {count(node.votes, 'vote')}"),
            Occur("lord"),
            Lease(until),
            Show(),
        )

    def _list_voters(self, members: list[Member]) -> list[Member]:
        """Return those that vote for this node, and know that it stands.

        A promise to one that stood before, and gave it up, was given back.
        """
        node = self.node
        if node.vote[1] != self.rules.uuid:
            return []
        return [m for m in members if m.vote == node.vote and m.reached >= node.stood]

    def _find_quorum(self, voters: list[Member]) -> int:
        """Return how many are enough, also for those of them who know of more nodes than we do.

        0: there are not so many.
        """
        for needed in range(self.rules.quorum, len(voters) + 2):
            if 1 + sum(m.quorum <= needed for m in voters) >= needed:
                return needed
        return 0

    def _has_votes(self, members: list[Member]) -> bool:
        """Return whether a quorum has promised to vote for nobody but this node."""
        is_free = self.node.is_sworn and self.is_free()
        voters = [m for m in self._list_voters(members) if m.is_firm]
        return is_free and self._find_quorum(voters) > 0

    def _has_agreement(self, members: list[Member]) -> bool:
        """Return whether all that are known are for this node, and none is bound to another."""
        rules, node = self.rules, self.node
        return (
            node.votes >= max(1, rules.quorum)
            and not self._is_bound(members)
            # A vote whose promise is over may be older than another lord.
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
            since = f"; nothing was heard of others for {format_duration(silence)}"
        self.act(Tell(f"no quorum: {count(have, 'node')}, {rules.quorum} needed{since}"))

    # Votes.

    def _is_bound(self, members: list[Member]) -> bool:
        """Return whether this node has promised its vote to another that may count on it."""
        node = self.node
        if not node.is_sworn or node.vote[1] == self.rules.uuid:
            return False
        chosen = next((m for m in members if m.uuid == node.vote[1]), None)
        return chosen is not None and (chosen.lord != 0 or chosen.vote[1] == chosen.uuid)

    def _choose(self, members: list[Member], best: Vote, *, plain: bool) -> Vote:
        """Return whom to vote for."""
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
        """Choose the vote, and speak up if it, or what is known, has changed."""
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
        """Stand back if all have voted, and it was not enough: they may have others to choose."""
        rules, node = self.rules, self.node
        if any(m.vote == (0, NOBODY) for m in members) or self._has_votes(members):
            return
        # Some may be bound to a lord that is dead.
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
    """Return what candidates are compared by: uWSGI compares the bytes of their uuids."""
    valor, uuid = candidate
    return valor, uuid.encode("utf-8", "surrogateescape")
