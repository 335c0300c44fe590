"""Status reports for a legion that uses the etcd election."""

from __future__ import annotations

from lowsuper.core.units import Ns, format_duration
from lowsuper.legion import messages
from lowsuper.legion.etcd_answers import who
from lowsuper.legion.etcd_states import Node
from lowsuper.legion.states import FOLLOWER, LORD, RESIGNING, SUSPENDED

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.legion.etcd_states import Rules


NOT_RESPONDING = "etcd is not responding"


def view(rules: Rules, node: Node, now: Ns) -> messages.View:
    """Build the legion's status message from the election state."""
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
    """Return the reason why the legion has no lord."""
    if node.state == SUSPENDED:
        if node.suspended == 0:
            return "the master is not responding"
        return f"a lord hook failed; rejoining in {format_duration(max(0, node.suspended - now))}"
    if not _has_contact(rules, node, now):
        trouble = next((t.text for t in node.troubles if t is not None), "")
        return f"{NOT_RESPONDING}{trouble and f': {trouble}'}"
    if not rules.valor and not any(m.valor for m in node.members):
        return "all nodes have valor 0"
    return "election in progress"
