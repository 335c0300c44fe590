"""State and key handling of the `status --watch` dashboard. Performs no I/O.

The dashboard shows either a table with one selected daemon or a detail page for that daemon.
Stopping or restarting a daemon requires confirmation.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from lowsuper.core.base.record import Record

UP = "up"
DOWN = "down"
PAGE_UP = "page up"
PAGE_DOWN = "page down"
ESCAPE = "esc"
ENTER = "enter"
SEQUENCES = {
    "\x1b[A": UP,
    "\x1bOA": UP,
    "k": UP,
    "\x1b[B": DOWN,
    "\x1bOB": DOWN,
    "j": DOWN,
    "\x1b[5~": PAGE_UP,
    "\x1b[6~": PAGE_DOWN,
    " ": PAGE_DOWN,
    "\x1b": ESCAPE,
    "\x7f": ESCAPE,
    "\r": ENTER,
    "\n": ENTER,
}
ACTION_KEYS = {"r": "restart", "s": "stop", "a": "start"}
PAGE_KEYS = {"w": "why", ENTER: "why", "l": "logs"}
HELP = "up/down select  w why  l logs  r restart  s stop  a start  q quit"
PAGE_HELP = "up/down scroll  esc back  r restart  s stop  a start  q quit"
REVERSE = "\x1b[7m"
RESET = "\x1b[m"


def split_keys(text: str) -> Iterator[str]:
    """Split terminal input into key names. Unmapped characters are yielded unchanged."""
    while text:
        length = next((n for n in (4, 3, 1) if text[:n] in SEQUENCES and len(text) >= n), 1)
        yield SEQUENCES.get(text[:length], text[:length])
        text = text[length:]


class DaemonRequest(Record):
    """A start, stop or restart request for the daemon in a table row."""

    action: str
    row: str


def _highlight(line: str) -> str:
    """Return the line in reverse video, even if it contains color codes."""
    return f"{REVERSE}{line.replace(RESET, RESET + REVERSE)}{RESET}"


class DashboardState:
    """The dashboard's selection, scroll position and open page."""

    def __init__(self) -> None:
        """Start in the table view with the first daemon selected."""
        self.rows: list[str] = []  # row identifiers: MASTER/DAEMON
        self.selected = 0  # index into rows
        self.page = ""  # "why" or "logs"; empty for the table
        self.top = 0  # first visible line
        self.message = ""  # result of the last request
        self.unconfirmed: DaemonRequest | None = None  # awaiting confirmation
        self.should_quit = False

    def set_rows(self, rows: list[str]) -> None:
        """Replace the rows, keeping the same daemon selected if it still exists."""
        name = self.rows[self.selected] if self.selected < len(self.rows) else ""
        self.rows = rows
        self.selected = (
            rows.index(name) if name in rows else min(self.selected, max(0, len(rows) - 1))
        )

    def press(self, key: str, height: int) -> DaemonRequest | None:
        """Handle a key press and return the request to send, if any.

        Args:
            key: A key name from `split_keys`.
            height: The page height in lines.
        """
        if self.unconfirmed is not None:
            request = self.unconfirmed
            self.unconfirmed = None
            return request if key == "y" else None
        self.message = ""
        rows = len(self.rows)
        steps = {UP: -1, DOWN: 1, PAGE_UP: -height, PAGE_DOWN: height}
        if key in steps and self.page:
            direction = -1 if self.page == "logs" else 1  # see `show_page`
            self.top = max(0, self.top + direction * steps[key])
        elif key in steps:
            self.selected = min(max(0, rows - 1), max(0, self.selected + steps[key]))
        elif key == "q":
            self.should_quit = True
        elif key == ESCAPE:
            self.page = ""
            self.top = 0
        elif key in PAGE_KEYS and rows:
            self.page = PAGE_KEYS[key]
            self.top = 0
        elif key == "a" and rows:
            return DaemonRequest(ACTION_KEYS[key], self.rows[self.selected])
        elif key in ACTION_KEYS and rows:
            self.unconfirmed = DaemonRequest(ACTION_KEYS[key], self.rows[self.selected])
        return None

    def show_table(
        self, lines: Sequence[tuple[str, int]], height: int, *, highlight: bool = True
    ) -> list[str]:
        """Return the visible table lines, scrolled to include the selected daemon.

        Args:
            lines: Pairs of text and row index. Headers have the index -1.
            height: The number of lines available.
            highlight: Show the selected row in reverse video.
        """
        position = next((at for at, (_, row) in enumerate(lines) if row == self.selected), 0)
        self.top = max(position - height + 1, min(self.top, position))
        if position < height:
            self.top = 0  # keep the headers visible
        shown = lines[self.top : self.top + height]
        selected = self.selected if highlight else None
        return [_highlight(line) if row == selected else line for line, row in shown]

    def show_page(self, lines: Sequence[str], height: int, width: int) -> list[str]:
        """Return the visible part of a detail page. Logs are scrolled from the end."""
        parts = [
            line[at : at + width] for line in lines for at in range(0, max(1, len(line)), width)
        ]
        last = max(0, len(parts) - height)
        self.top = min(self.top, last)
        first = last - self.top if self.page == "logs" else self.top
        return parts[first : first + height]

    def footer(self, summary: str) -> list[str]:
        """Return the two footer lines: the summary or a prompt, and the key bindings."""
        if self.unconfirmed is not None:
            name = self.unconfirmed.row.rpartition("/")[2]
            return [f"{self.unconfirmed.action} {name}?", "y yes  any other key: no"]
        return [self.message or summary, PAGE_HELP if self.page else HELP]
