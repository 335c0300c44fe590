"""State and key handling of the `status --watch` dashboard. Performs no I/O.

The dashboard shows either a table with one selected daemon or a detail page for that daemon.
Stopping or restarting a daemon requires confirmation.
"""

from __future__ import annotations

from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

UP, DOWN, PAGE_UP, PAGE_DOWN, ESCAPE, ENTER = "up", "down", "page up", "page down", "esc", "enter"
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
VERBS = {"r": "restart", "s": "stop", "a": "start"}
PAGES = {"w": "why", ENTER: "why", "l": "logs"}
HELP = "up/down select  w why  l logs  r restart  s stop  a start  q quit"
PAGE_HELP = "up/down scroll  esc back  r restart  s stop  a start  q quit"
REVERSE, RESET = "\x1b[7m", "\x1b[m"


def split_keys(text: str) -> Iterator[str]:
    """Split terminal input into key names. Unmapped characters are yielded unchanged."""
    while text:
        length = next((n for n in (4, 3, 1) if text[:n] in SEQUENCES and len(text) >= n), 1)
        yield SEQUENCES.get(text[:length], text[:length])
        text = text[length:]


class Order(Record):
    """A start, stop or restart request for the daemon in a table row."""

    verb: str
    row: str


def _mark(line: str) -> str:
    """Return the line in reverse video, even if it contains color codes."""
    return f"{REVERSE}{line.replace(RESET, RESET + REVERSE)}{RESET}"


class Board:
    """The dashboard's selection, scroll position and open page."""

    def __init__(self) -> None:
        """Start in the table view with the first daemon selected."""
        self.rows: list[str] = []  # row identifiers: MASTER/DAEMON
        self.chosen = 0  # index into rows
        self.page = ""  # "why" or "logs"; empty for the table
        self.top = 0  # first visible line
        self.note = ""  # result of the last request
        self.question: Order | None = None  # awaiting confirmation
        self.is_over = False

    def keep_rows(self, rows: list[str]) -> None:
        """Replace the rows, keeping the same daemon selected if it still exists."""
        name = self.rows[self.chosen] if self.chosen < len(self.rows) else ""
        self.rows = rows
        self.chosen = rows.index(name) if name in rows else min(self.chosen, max(0, len(rows) - 1))

    def press(self, key: str, height: int) -> Order | None:
        """Handle a key press and return the request to send, if any.

        Args:
            key: A key name from `split_keys`.
            height: The page height in lines.
        """
        if self.question is not None:
            order, self.question = self.question, None
            return order if key == "y" else None
        self.note = ""
        rows = len(self.rows)
        steps = {UP: -1, DOWN: 1, PAGE_UP: -height, PAGE_DOWN: height}
        if key in steps and self.page:
            self.top = max(0, self.top + steps[key])
        elif key in steps:
            self.chosen = min(max(0, rows - 1), max(0, self.chosen + steps[key]))
        elif key == "q":
            self.is_over = True
        elif key == ESCAPE:
            self.page, self.top = "", 0
        elif key in PAGES and rows:
            self.page, self.top = PAGES[key], 0
        elif key == "a" and rows:
            return Order(VERBS[key], self.rows[self.chosen])
        elif key in VERBS and rows:
            self.question = Order(VERBS[key], self.rows[self.chosen])
        return None

    def show_table(
        self, lines: Sequence[tuple[str, int]], height: int, *, is_marked: bool = True
    ) -> list[str]:
        """Return the visible table lines, scrolled to include the selected daemon.

        Args:
            lines: Pairs of text and row index. Headers have the index -1.
            height: The number of lines available.
            highlight: Show the selected row in reverse video.
        """
        place = next((at for at, (_, row) in enumerate(lines) if row == self.chosen), 0)
        self.top = max(place - height + 1, min(self.top, place))
        if place < height:
            self.top = 0  # keep the headers visible
        shown = lines[self.top : self.top + height]
        chosen = self.chosen if is_marked else None
        return [_mark(line) if row == chosen else line for line, row in shown]

    def show_page(self, lines: Sequence[str], height: int, width: int) -> list[str]:
        """Return the visible part of a detail page. Logs are scrolled from the end."""
        parts = [
            line[at : at + width] for line in lines for at in range(0, max(1, len(line)), width)
        ]
        last = max(0, len(parts) - height)
        self.top = min(self.top, last)
        first = last - self.top if self.page == "logs" else self.top
        return parts[first : first + height]

    def describe(self, summary: str) -> list[str]:
        """Return the two footer lines: the summary or a prompt, and the key bindings."""
        if self.question is not None:
            name = self.question.row.rpartition("/")[2]
            return [f"{self.question.verb} {name}?", "y yes  any other key: no"]
        return [self.note or summary, PAGE_HELP if self.page else HELP]
