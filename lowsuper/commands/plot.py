"""`lowsuper plot`: draw the startup timeline as a self-contained SVG file.

Each daemon has a row, with a dotted line while it waits for dependencies and a bar from its start
until it is ready. The critical path is highlighted.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
lazy from typing import Any

from lowsuper.commands import screen
from lowsuper.commands.output import print_json
from lowsuper.commands.subcommands import UsageError
from lowsuper.commands.table import format_seconds
from lowsuper.core.base.record import Record
lazy from lowsuper.commands.subcommands import Invocation

MAX_START_GAP = 60.0
"""Starts that follow a gap of this many seconds are not part of the initial startup."""

MAX_DEPENDENCY_GAP = 0.5
"""A daemon that starts this many seconds after a dependency is ready was not waiting for it."""

WIDTH = 960
ROW_HEIGHT = 24
TOP = 64
MARGIN = 16
CHAR_WIDTH = 6.8  # approximate character width in pixels, for a 12 px font
MAX_NAME_LENGTH = 24  # characters
NOTE_WIDTH = 230  # pixels

COLORS = {  # CSS class: (light theme, dark theme)
    "paper": ("#ffffff", "#0d1117"),
    "ink": ("#1f2328", "#e6edf3"),
    "soft": ("#59636e", "#9198a1"),
    "grid": ("#d8dee4", "#2b323b"),
    "bar": ("#4a8fdc", "#4a8fdc"),
    "slow": ("#d9730d", "#f0883e"),
    "bad": ("#cf222e", "#f85149"),
}
LEGEND = {  # by CSS class
    "bar": "starting",
    "slow": "critical path",
    "bad": "not ready",
    "wait": "waiting to start",
    "link": "last dependency to become ready",
}


class StartTiming(Record):
    """Timing of a daemon's start, in seconds since the first daemon started."""

    name: str
    started: float
    ready: float | None  # None if not ready yet
    blocker: str = ""  # the dependency that became ready last
    unblocked: float = 0.0  # when that dependency became ready
    failure: str = ""


def show(call: Invocation) -> int:
    """Print the startup timeline as SVG or JSON."""
    if screen.is_terminal() and not call.has("json"):
        raise UsageError("plot: refusing to write SVG to a terminal; use lowsuper plot > start.svg")
    with call.connect() as master:
        records = master.starts(call.names)
        name = master.name
    if call.has("json"):
        print_json({"daemons": records})
        return 0
    starts, others = arrange(records)
    screen.write(draw(name, starts, others))
    return 0


def arrange(records: Iterable[dict[str, Any]]) -> tuple[list[StartTiming], list[str]]:
    """Return the timings of the initial startup in order, and the names of all other daemons.

    Args:
        records: The result of `Client.starts`.
    """
    by_name = {each["name"]: each for each in records}
    automatic = (each for each in by_name.values() if each.get("autostart", True))
    started = sorted((each for each in automatic if each["began"]), key=lambda x: x["began"])
    zero = last = started[0]["began"] if started else 0.0
    starts: list[StartTiming] = []
    for each in started:
        if each["began"] - last > MAX_START_GAP:
            break
        last = max(last, each["ready"] or each["began"])
        ready = {name: (by_name.get(name) or each)["ready"] for name in each["first"]}
        before = [(at, name) for name, at in ready.items() if at and at <= each["began"]]
        unblocked, blocker = max(before, default=(zero, ""))
        ready_at = None if each["ready"] is None else each["ready"] - zero
        started_at = each["began"] - zero
        failure = each["failure"] or ""
        starts.append(
            StartTiming(each["name"], started_at, ready_at, blocker, unblocked - zero, failure)
        )
    shown = {each.name for each in starts}
    return starts, [name for name in by_name if name not in shown]


def critical_path(starts: Sequence[StartTiming]) -> list[str]:
    """Return the dependency chain that determined the total startup time, last daemon first."""
    by_name = {each.name: each for each in starts}
    last = max((x for x in starts if x.ready is not None), key=lambda x: x.ready or 0, default=None)
    chain: list[str] = []
    while last is not None and last.name not in chain:
        chain.append(last.name)
        last = by_name.get(last.blocker)
    return chain


def draw(name: str, starts: Sequence[StartTiming], others: Sequence[str]) -> str:
    """Return the timeline as an SVG document.

    Args:
        name: The instance name, for the title.
        starts: One timing per row.
        others: Daemons to list in a footnote.
    """
    end = max((each.ready or each.started for each in starts), default=0.0)
    chain = critical_path(starts)
    length = min(MAX_NAME_LENGTH, max((len(each.name) for each in starts), default=0))
    left = MARGIN + length * CHAR_WIDTH + 12
    scale = (WIDTH - left - NOTE_WIDTH) / max(end, 1e-3)
    bottom = TOP + ROW_HEIGHT * len(starts)
    not_ready = [each.name for each in starts if each.ready is None]
    title = f"{name}: {_count(len(starts) - len(not_ready))} ready after {format_seconds(end)}"
    title += f", {len(not_ready)} not ready" if not_ready else ""
    body = [
        _text(MARGIN, 26, title, "title ink"),
        *_draw_axis(left, scale, end, bottom),
        *_draw_links(starts, left, scale),
    ]
    for index, each in enumerate(starts):
        body += _draw_row(
            each, TOP + ROW_HEIGHT * index, left, scale, end=end, is_critical=each.name in chain
        )
    body += _draw_legend(bottom + 24)
    bottom += ROW_HEIGHT
    notes = []
    if len(chain) > 1:
        notes.append(f"Critical path (orange): {' → '.join(reversed(chain))}")
    if others:
        listed = ", ".join(others[:8]) + (", ..." if len(others) > 8 else "")
        notes.append(f"Not part of the initial startup: {listed}")
    body += [
        _text(MARGIN, bottom + 28 + 18 * number, _shorten(note, 135), "soft")
        for number, note in enumerate(notes)
    ]
    height = bottom + 24 + 18 * len(notes)
    size = f'viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"'
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">',
        f"<title>{_escape(title)}</title>",
        f"<style>\n{_style()}\n</style>",
        f'<rect width="{WIDTH}" height="{height}" class="paper"/>',
    )
    return "\n".join((*head, *body, "</svg>\n"))


def _style() -> str:
    """Return the style sheet. It avoids CSS variables, which many SVG viewers lack."""
    lines = ["text { font: 12px system-ui, 'DejaVu Sans', sans-serif }"]
    lines += [".title { font-size: 16px; font-weight: bold }", ".wait { stroke-dasharray: 2 3 }"]
    for dark in (False, True):
        rules = [f".{name} {{ fill: {colors[dark]} }}" for name, colors in COLORS.items()]
        rules.append(f".grid {{ stroke: {COLORS['grid'][dark]} }}")
        rules.append(f".wait, .link {{ stroke: {COLORS['soft'][dark]}; fill: none }}")
        lines += ["@media (prefers-color-scheme: dark) {", *rules, "}"] if dark else rules
    return "\n".join(lines)


def _draw_axis(left: float, scale: float, end: float, bottom: int) -> list[str]:
    """Return about five labeled grid lines at round time values."""
    step = 1e-3
    while end / step > 6:
        step = next((x for x in (step * 2, step * 5) if end / x <= 6), step * 10)
    lines = []
    for number in range(int(end / step) + 1):
        x = left + number * step * scale
        lines.append(f'<path class="grid" d="M{x:.1f} {TOP - 6}V{bottom}"/>')
        label = format_seconds(number * step) if number else "0"
        lines.append(_text(x, TOP - 12, label, "soft", "middle"))
    return lines


def _draw_legend(y: int) -> list[str]:
    """Return a row that explains the colors and line styles."""
    lines = ['<g class="legend">']
    x = float(MARGIN)
    for kind, label in LEGEND.items():
        shape = f"{y - 4}h18" if kind in ("wait", "link") else f"{y - 10}h18v12h-18z"
        lines += [f'<path class="{kind}" d="M{x:.1f} {shape}"/>', _text(x + 24, y, label, "soft")]
        x += 48 + len(label) * CHAR_WIDTH
    return [*lines, "</g>"]


def _draw_links(starts: Sequence[StartTiming], left: float, scale: float) -> list[str]:
    """Return the lines that connect each daemon to the last dependency it waited for."""
    rows = {each.name: index for index, each in enumerate(starts)}
    lines = []
    for index, each in enumerate(starts):
        if each.blocker in rows:
            x = left + each.unblocked * scale
            y = TOP + ROW_HEIGHT * rows[each.blocker] + 12
            down = TOP + ROW_HEIGHT * index + 12
            lines.append(f'<path class="link" d="M{x:.1f} {y}V{down}"/>')
    return lines


def _draw_row(
    start: StartTiming, y: int, left: float, scale: float, *, end: float, is_critical: bool
) -> list[str]:
    duration = (end if start.ready is None else start.ready) - start.started
    x = left + start.started * scale
    width = max(3.0, duration * scale)
    kind = "bad" if start.ready is None else "slow" if is_critical else "bar"
    if start.ready is None:
        note = "not ready" + (f": {start.failure}" if start.failure else "")
    else:
        note = format_seconds(duration) if duration >= 1e-3 else "ready immediately"
    if start.blocker and (delay := start.started - start.unblocked) > MAX_DEPENDENCY_GAP:
        note += f"; started {format_seconds(delay)} after {start.blocker}"
    elif start.blocker:
        note += f"; waited {format_seconds(start.started)} for {start.blocker}"
    tooltip = f"{start.name}: {note}"
    max_length = int((WIDTH - MARGIN - x - width - 6) / CHAR_WIDTH)
    lines = [
        f"<g><title>{_escape(tooltip)}</title>",
        _text(left - 10, y + 16, _shorten(start.name, MAX_NAME_LENGTH), "ink", "end"),
        f'<rect class="{kind}" x="{x:.1f}" y="{y + 5}" width="{width:.1f}" height="14" rx="2"/>',
        _text(x + width + 6, y + 16, _shorten(note, max_length), "soft"),
        "</g>",
    ]
    if start.started * scale > 2:
        lines.insert(1, f'<path class="wait" d="M{left:.1f} {y + 12}H{x:.1f}"/>')
    return lines


def _text(x: float, y: float, text: str, kind: str = "", anchor: str = "") -> str:
    attributes = (f' class="{kind}"' if kind else "") + (
        f' text-anchor="{anchor}"' if anchor else ""
    )
    return f'<text x="{x:.1f}" y="{y}"{attributes}>{_escape(text)}</text>'


def _count(number: int) -> str:
    return f"{number} daemon{'' if number == 1 else 's'}"


def _shorten(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: max(0, length - 1)]}…"


def _escape(text: str) -> str:
    """Escape text for XML, including characters that XML cannot represent."""
    text = screen.escape(text).encode("utf-8", "replace").decode()
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
