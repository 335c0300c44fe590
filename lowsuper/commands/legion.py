"""`lowsuper legion`: show the nodes and the lord (leader) of each legion (cluster)."""

from __future__ import annotations

from lowsuper.commands import screen
from lowsuper.commands.output import print_json
from lowsuper.commands.table import format_legion_state, format_table
lazy from lowsuper.commands.subcommands import Invocation
lazy from lowsuper.control.responses import LegionElection

HEADERS = ("NODE", "VALOR", "", "SEEN", "VOTES FOR", "KIND", "UUID", "SCROLL")


def show(call: Invocation) -> int:
    """Print the status of the master's legions."""
    with call.connect(()) as master:
        legions: list[LegionElection] = master.legions(call.names)  # type: ignore[assignment]
    is_lord = bool(legions) and all(each["state"] == "lord" for each in legions)
    code = 1 if call.has("is-lord") and not is_lord else 0
    if call.has("json"):
        print_json({"legions": legions})
        return code
    if call.has("is-lord"):
        if not call.has("quiet"):
            screen.write("".join(f"{each['name']}: {each['state']}\n" for each in legions))
        return code
    limit = screen.width() if screen.is_terminal() else 0
    screen.write("\n".join(format_legion(each, limit) for each in legions))
    if not legions:
        screen.write("no legion status available\n")
    return 0


def format_legion(legion: LegionElection, width: int = 0) -> str:
    """Format a legion's state and node table. A `width` of 0 disables truncation."""
    rows = [
        (
            screen.escape(node["name"]),
            str(node["valor"]) if node["valor"] else "arbiter",
            "lord" if node["lord"] else "",
            "this node" if node["self"] else f"{node['seen']:.1f} s ago",
            node["vote"] or "-",
            node["kind"],
            node["uuid"],
            screen.escape(node["scroll"] or ""),
        )
        for node in legion["nodes"]
    ]
    omitted = f"and {legion['left_out']} more\n" if legion["left_out"] else ""
    table = format_table(rows, HEADERS, width=width) if rows else ""
    warning = f"warning: {legion['warning']}\n" if "warning" in legion else ""
    return format_legion_state(legion) + table + omitted + warning
