"""What people are told of a legion that elects by etcd. Pure."""

from __future__ import annotations

from lowsuper.core.units import Ns, format_duration
from lowsuper.legion import messages
from lowsuper.legion.etcd_answers import who
from lowsuper.legion.etcd_states import Node
from lowsuper.legion.states import FOLLOWER, LORD, RESIGNING, SUSPENDED

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.legion.etcd_states import Rules


def view(rules: Rules, node: Node, now: Ns) -> messages.View:
    """Return what is shown of a legion."""
    lord = who(node.holder)
    if node.holder is not None and now >= node.changed + node.holder.ttl:
        lord = ""
    if node.state in (LORD, RESIGNING):
        lord = rules.uuid
    elif lord == rules.uuid:
        lord = ""
    own = messages.Node(
        rules.name, rules.valor, rules.uuid, lord == rules.uuid, scroll=rules.scroll, peer="etcd"
    )
    others = tuple(
        messages.Node(
            m.name, m.valor, m.uuid, m.uuid == lord, max(1, node.looked), "", m.scroll, "etcd"
        )
        for m in node.members
    )
    state = node.state
    if state == FOLLOWER and not _has_contact(rules, node, now):
        state = "waiting"
    until = node.until if node.state in (LORD, RESIGNING) else 0
    note = "" if lord and state != "waiting" else _explain(rules, node, now)
    return messages.View(rules.legion, state, lord, 0, 0, until, (own, *others), note=note)


def _has_contact(rules: Rules, node: Node, now: Ns) -> bool:
    return node.looked >= 0 and now < node.looked + rules.ttl


def _explain(rules: Rules, node: Node, now: Ns) -> str:
    """Return why there is no lord, a phrase."""
    if node.state == SUSPENDED:
        if node.suspended == 0:
            return "the master does not answer"
        return f"a lord hook has failed; back in {format_duration(max(0, node.suspended - now))}"
    if not _has_contact(rules, node, now):
        trouble = next((t.text for t in node.troubles if t is not None), "")
        return f"etcd does not answer{trouble and f': {trouble}'}"
    if not rules.valor and not any(m.valor for m in node.members):
        return "no node has a valor"
    return "an election is going on"
