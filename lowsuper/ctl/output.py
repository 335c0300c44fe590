"""Print daemon status as text or JSON."""

from __future__ import annotations

from lowsuper.ctl import screen
from lowsuper.ctl.verbs import STATUS_DEAD_WITH_PIDFILE, STATUS_NOT_RUNNING

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    from lowsuper.client import Daemon
    from lowsuper.ctl.procs import Memory
    from lowsuper.ctl.verbs import Call


MANY = 200
"""Above this number of daemons, reading their memory usage dominates the run time of `status`."""


def render_status(call: Call, answer: dict[str, Any], memory: Memory) -> tuple[str, list[Daemon]]:
    """Format a status response; return the text and the daemons that it lists."""
    from lowsuper.client import Daemon

    if call.has("json"):
        daemons = [Daemon(dict(fields)) for fields in answer["daemons"]]
        for fields, size in zip(answer["daemons"], memory.read(daemons), strict=True):
            fields["memory"] = size
        from lowsuper.core import jsonline

        return jsonline.encode(answer) + "\n", daemons
    from lowsuper.ctl import table

    daemons = [Daemon(fields) for fields in answer["daemons"]]
    is_cheap = len(daemons) <= MANY or screen.is_terminal() or call.has("memory")
    sizes = memory.read(daemons) if is_cheap else [None] * len(daemons)
    rows = table.build_rows(daemons, answer["monotonic"], sizes)
    color = screen.wants_color(call.options.get("color", "auto"))
    text = table.format_table(rows, color=color, width=screen.width(), folds=not call.has("watch"))
    if answer.get("legions") and not call.names:
        from lowsuper.ctl.table import format_state

        text += "".join(f"legion {format_state(legion)}" for legion in answer["legions"])
    return text, daemons


def judge(daemons: Iterable[Daemon]) -> int:
    """Return the LSB status code of the first inactive daemon, or 0 if there is none."""
    from os.path import lexists

    for daemon in daemons:
        if daemon.is_active or daemon.state == "done":
            continue
        if daemon.state in ("stopped", "failed") and daemon.pidfile and lexists(daemon.pidfile):
            return STATUS_DEAD_WITH_PIDFILE
        return STATUS_NOT_RUNNING
    return 0


def put_daemons(call: Call, daemons: Iterable[Daemon]) -> None:
    """Print one line per daemon, or a single object with --json."""
    if call.has("quiet"):
        return
    if call.has("json"):
        put_json({"daemons": [fields_of(daemon) for daemon in daemons]})
        return
    screen.write("".join(f"{screen.clean(_line_of(each))}\n" for each in daemons))


def _line_of(daemon: Daemon) -> str:
    who = f", pid {daemon.pid}" if daemon.pid else ""
    return f"{daemon.name}: {daemon.words}{who}"


def fields_of(daemon: Daemon) -> dict[str, object]:
    """Convert a Daemon back to a JSON-serializable dictionary."""
    fields = dict(vars(daemon))
    if daemon.exit is not None:
        fields["exit"] = vars(daemon.exit)
    return fields


def put_json(fields: dict[str, object]) -> None:
    """Print a successful result as a JSON object."""
    from lowsuper.core import jsonline

    screen.write(jsonline.encode({"schema": 1, "ok": True, **fields}) + "\n")
