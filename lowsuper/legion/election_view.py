"""Status reports for a legion that uses the UDP election."""

from __future__ import annotations

from lowsuper.core.units import format_duration
from lowsuper.legion import messages
from lowsuper.legion.election import is_plain, is_waiting, listening
from lowsuper.legion.election_states import Member, Node
from lowsuper.legion.hearing import count
from lowsuper.legion.packet import NOBODY
from lowsuper.legion.states import FOLLOWER, LORD, RESIGNING, SUSPENDED

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.units import Ns
    from lowsuper.legion.election_states import Rules


NO_QUORUM = "no quorum"


def view(rules: Rules, node: Node, now: Ns) -> messages.View:
    """Build the legion's status message from the election state."""
    lord = next((m.uuid for m in node.members if m.counts and m.lord), "")
    if node.state in (LORD, RESIGNING):
        lord = rules.uuid
    own = messages.Node(
        rules.name,
        rules.valor,
        rules.uuid,
        lord=node.lord != 0,
        vote=_show_uuid(node.vote[1]),
        scroll=rules.scroll,
        peer="lowsuper",
    )
    others = tuple(
        messages.Node(
            m.name,
            m.valor,
            m.uuid,
            lord=m.lord != 0,
            seen=m.seen,
            vote=_show_uuid(m.vote[1]),
            scroll=m.scroll,
            peer="lowsuper" if m.seq else "uwsgi",
        )
        for m in node.members
        if m.counts
    )
    state = node.state
    if state == FOLLOWER and is_waiting(rules, node, now):
        state = "waiting"
    return messages.View(
        rules.legion,
        state,
        lord,
        node.votes,
        rules.quorum,
        node.until if node.state in (LORD, RESIGNING) else 0,
        (own, *others),
        note="" if lord else _explain(rules, node, now),
    )


def _show_uuid(uuid: str) -> str:
    return "" if uuid == NOBODY else uuid


def _explain(rules: Rules, node: Node, now: Ns) -> str:
    """Return the reason why the legion has no lord."""
    if node.state == SUSPENDED:
        if node.suspended == 0:
            return "the master is not responding"
        return f"a lord hook failed; rejoining in {format_duration(max(0, node.suspended - now))}"
    if is_waiting(rules, node, now):
        wait = format_duration(max(0, node.since + listening(rules) - now))
        return f"just started; waiting {wait} to detect an existing lord"
    members = [m for m in node.members if m.counts]
    if len(members) + 1 < rules.quorum:
        return f"{NO_QUORUM}: {count(len(members) + 1, 'node')}, {rules.quorum} needed"
    if not rules.valor and not any(m.valor for m in members):
        return "all nodes have valor 0"
    return _find_dissent(rules, node, members)


def _find_dissent(rules: Rules, node: Node, members: list[Member]) -> str:
    plain = is_plain(rules, members)
    for m in members:
        if m.checksum != node.checksum and not plain:
            return f"{m.name} has a different member list; compare the legion settings of the nodes"
        if m.vote == (0, NOBODY):
            return f"{m.name} has not voted yet"
        if m.vote != (node.vote if plain else node.best):
            return f"{m.name} votes for a different node; check that all nodes can reach each other"
        if plain and m.quorum > rules.quorum:
            return f"legion-quorum is {m.quorum} on {m.name} but {rules.quorum} on this node"
    return "election in progress"
