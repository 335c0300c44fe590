"""Format the status table and fit it to the terminal width."""

from __future__ import annotations

from time import time

from lowsuper.ctl.screen import DIM, GREEN, RED, YELLOW, clean, paint

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    from lowsuper.client import Daemon, Exit


HEADS = ("NAME", "STATE", "PID", "UPTIME", "RESTARTS", "LAST EXIT", "DOMAIN", "MEMORY", "NOTE")
RIGHT = frozenset(("PID", "UPTIME", "RESTARTS", "MEMORY"))
SPARE = ("DOMAIN", "MEMORY", "UPTIME")
"""The columns to drop on a narrow terminal, in order. None of them shows a failure."""
LONGEST_LAST = 24  # width reserved for the last column before others are dropped
SHORTEST_NAME = 16  # names are never truncated below this width
COLORS = {
    "running": GREEN,
    "ready": GREEN,
    "done": GREEN,
    "stopped": DIM,
    "scheduled": DIM,
    "listening": DIM,
    "failed": RED,
}
NOTHING = "-"
UNREADY = "not ready"
OFTEN, SOON = 3, 60
"""A restart loop is noted after this many restarts, if the uptime is below this many seconds."""
_STATE = HEADS.index("STATE")


def format_seconds(seconds: float) -> str:
    """Format a duration given in seconds."""
    from lowsuper.core.units import SECOND, format_duration  # `status` avoids this import

    return format_duration(int(max(0.0, seconds) * SECOND))


def format_uptime(seconds: float) -> str:
    """Format an uptime, rounded down to whole seconds."""
    return format_seconds(int(seconds)) if seconds >= 1 else "0 s"


def format_short(seconds: float) -> str:
    """Format a duration compactly: `45s`, `3m20s`, `5h2m`, `3d4h`."""
    rest = int(max(0.0, seconds))
    if rest < 60:
        return f"{rest}s"
    if rest < 3600:
        return f"{rest // 60}m{rest % 60}s"
    if rest < 86400:
        return f"{rest // 3600}h{rest % 3600 // 60}m"
    return f"{rest // 86400}d{rest % 86400 // 3600}h"


def format_size(size: int | None) -> str:
    """Format a byte count with a binary unit: `812K`, `3.4M`, `12G`."""
    if size is None:
        return NOTHING
    amount, unit = size / 1024, "K"
    for larger in "MGT":
        if amount < 999.5:
            break
        amount, unit = amount / 1024, larger
    return f"{amount:.1f}{unit}" if amount < 9.95 and unit != "K" else f"{amount:.0f}{unit}"


def format_exit(last: Exit | None, now: float) -> str:
    """Format the LAST EXIT column, such as `exit 3, 5s ago`."""
    if last is None:
        return NOTHING
    if last.signal:
        words = str(last.signal) if isinstance(last.signal, str) else f"signal {last.signal}"
    elif last.code is not None:
        words = f"exit {last.code}"
    else:
        words = "unknown"
    if last.oom:
        words += " (out of memory)"
    elif last.core:
        words += " (core)"
    return words if last.monotonic is None else f"{words}, {format_short(now - last.monotonic)} ago"


def is_flapping(daemon: Daemon, now: float) -> bool:
    """Return whether a running daemon appears to be in a restart loop."""
    return daemon.restarts >= OFTEN and daemon.is_active and now - (daemon.since or now) < SOON


def describe_note(daemon: Daemon, now: float) -> str:
    """Return the NOTE column: the next start, the sd_notify status or details of the state."""
    if daemon.next_try is not None:
        return f"next try in {format_short(daemon.next_try - now + 0.999)}"
    if daemon.next_run is not None and not daemon.pid:
        return f"runs in {format_short(daemon.next_run - time() + 0.999)}"
    if daemon.status_text:
        return clean(daemon.status_text)
    if is_flapping(daemon, now):
        return f"restarted {daemon.restarts} times"
    if daemon.state in _QUIET and find_state(daemon) != UNREADY:
        return ""
    # The STATE column already shows "not ready".
    words = daemon.words.removeprefix("up, not ready: ")
    return clean(words) if words != daemon.state else ""


def find_state(daemon: Daemon) -> str:
    """Return the state to display, which is "not ready" for a running but unready daemon."""
    is_told = "ready" in vars(daemon)
    is_late = (
        daemon.state == "running" and is_told and not daemon.ready and daemon.type != "oneshot"
    )
    return UNREADY if is_late else daemon.state


_QUIET = frozenset(("running", "ready", "stopped", "done", "scheduled", "listening"))


def build_rows(
    daemons: Sequence[Daemon], now: float, memory: Sequence[int | None]
) -> list[tuple[str, ...]]:
    """Return one row of cells per daemon, in the order of `HEADERS`.

    Args:
        now: CLOCK_MONOTONIC in seconds.
        memory: Each daemon's memory usage in bytes.
    """
    rows: list[tuple[str, ...]] = []
    for daemon, size in zip(daemons, memory, strict=True):
        since = daemon.since if daemon.state in ("running", "ready", "stopping") else None
        rows.append(
            (
                clean(daemon.name),
                clean(find_state(daemon)),
                str(daemon.pid) if daemon.pid else NOTHING,
                NOTHING if since is None else format_short(now - since),
                str(daemon.restarts),
                NOTHING if daemon.exit is None else format_exit(daemon.exit, now),
                daemon.kill_domain or NOTHING,
                format_size(size),
                describe_note(daemon, now),
            )
        )
    return rows


def format_table(
    rows: Sequence[tuple[str, ...]],
    heads: tuple[str, ...] = HEADS,
    *,
    color: bool = False,
    width: int = 0,
    folds: bool = False,
) -> str:
    """Format a table with a header line, omitting empty trailing columns.

    Args:
        color: Colorize the header and the states.
        width: The terminal width, or 0 for no limit. To fit, `OPTIONAL_COLUMNS` are dropped first,
            and then lines are truncated.
        wrap: Wrap the last column instead of truncating it.
    """
    columns = list(zip(*rows, strict=True)) if rows else [()] * len(heads)
    while len(columns) > 1 and not any(columns[-1]):
        columns.pop()
    sizes = {
        head: max(len(head), max(map(len, column), default=0))
        for head, column in zip(heads, columns, strict=False)
    }
    if width:
        _leave_out(sizes, width)
        rows = _shorten_names(rows, sizes, width)
    parts = [
        f"{{{heads.index(head)}:{'>' if head in RIGHT else '<'}{size}}}"
        for head, size in sizes.items()
    ]
    shape = "  ".join(parts).format
    lines = [shape(*row).rstrip() for row in rows]  # the format skips dropped columns
    first = shape(*heads).rstrip()
    if width:
        if folds:
            start = sum([*sizes.values()][:-1]) + 2 * (len(sizes) - 1)
            lines = [_fold(line, start, width) for line in lines]
        else:
            lines = [line if len(line) <= width else f"{line[: width - 1]}~" for line in lines]
        first = first[:width]
    if color:
        first = paint(first, "1")
        lines = [_paint_state(line, row) for line, row in zip(lines, rows, strict=True)]
    return "\n".join((first, *lines)) + "\n"


def _fold(line: str, start: int, width: int) -> str:
    """Wrap the last cell of a line, which begins at column `start`."""
    size, text = width - start, line[start:]
    if len(line) <= width:
        return line
    if size < SHORTEST_NAME:
        return f"{line[: width - 1]}~"
    folded = line[:start]
    while len(text) > size:
        end = text.rfind(" ", 0, size + 1)
        end = size if end <= 0 else end
        folded += f"{text[:end]}\n{' ' * start}"
        text = text[end:].lstrip()
    return folded + text


def _leave_out(sizes: dict[str, int], width: int) -> None:
    """Remove optional columns from `sizes` until the table fits the width."""
    for head in SPARE:
        total = sum(sizes.values()) + 2 * (len(sizes) - 1)
        last = sizes[next(reversed(sizes))]
        if total - max(0, last - LONGEST_LAST) <= width:
            return
        sizes.pop(head, None)


def _shorten_names(
    rows: Sequence[tuple[str, ...]], sizes: dict[str, int], width: int
) -> Sequence[tuple[str, ...]]:
    """Truncate long names, down to MIN_NAME_WIDTH, to make space for the last column."""
    first, *_, last = sizes
    total = sum(sizes.values()) + 2 * (len(sizes) - 1) - max(0, sizes[last] - LONGEST_LAST)
    size = max(sizes[first] - (total - width), SHORTEST_NAME)
    if total <= width or size >= sizes[first]:
        return rows
    sizes[first] = size
    return [(name if len(name) <= size else f"{name[: size - 1]}~", *rest) for name, *rest in rows]


def _paint_state(line: str, row: tuple[str, ...]) -> str:
    """Colorize the state cell in a formatted row."""
    state = row[_STATE]
    start = line.find(f" {state}", len(row[0])) + 1
    end = start + len(state)
    if not start or line[start:end] != state:
        return line
    return f"{line[:start]}{paint(state, COLORS.get(state, YELLOW))}{line[end:]}"


def summarize(daemons: Sequence[Daemon]) -> str:
    """Return the number of daemons per state: `5 daemons: 4 running, 1 backoff`."""
    counts: dict[str, int] = {}
    for daemon in daemons:
        state = find_state(daemon)
        counts[state] = counts.get(state, 0) + 1
    words = ", ".join(f"{count} {clean(state)}" for state, count in counts.items())
    total = f"{len(daemons)} daemon{'' if len(daemons) == 1 else 's'}"
    return f"{total}: {words}" if words else total


def format_state(legion: dict[str, Any]) -> str:
    """Return a line that names a legion's lord or explains why it has none."""
    if legion["lord"] is None:
        state = f"no lord: {legion['note']}" if legion["note"] else "no lord"
    elif legion["lease"] is not None:
        verb = "is resigning as lord, in" if legion["state"] == "resigning" else "is the lord, for"
        state = f"this node {verb} {legion['lease']:.1f} s at most"
    else:
        state = f"{legion['lord']} is the lord"
    if legion["state"] == "suspended":
        state = f"this node is suspended: {legion['note']}"
    quorum = f", {legion['quorum']} needed" if legion["quorum"] else ""
    # Elections through etcd have no votes.
    votes = f" (votes: {legion['votes']}{quorum})" if legion["votes"] or quorum else ""
    return f"{legion['name']}: {state}{votes}\n"
