"""Terminal output helpers: colors, terminal size and escaping of control characters."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

from lowsuper.core.base.output_text import split_colors
from lowsuper.linux import stdio

RED = "31"
GREEN = "32"
YELLOW = "33"
DIM = "2"

write = stdio.write


def write_diagnostic(text: str) -> None:
    """Write to standard error. A failure must not end a command or change its exit status."""
    with suppress(OSError):
        write(text, 2)


def escape(text: str) -> str:
    r"""Escape non-printable characters, as in `\x1b`, so that text is safe for a terminal."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape", "surrogatepass").decode()
        for char in text
    )


def escape_line(line: str, *, color: bool = False) -> str:
    """Escape non-printable characters other than tabs in a line of daemon output.

    Color sequences are kept until the end of the line if `color` is set, and otherwise removed.
    """
    text = "".join(
        (sequence if color else "") + "\t".join(map(escape, rest.split("\t")))
        for sequence, rest in split_colors(line)
    )
    return f"{text}\x1b[m" if "\x1b" in text else text


def is_terminal(fd: int = 1) -> bool:
    """Return whether the descriptor refers to a terminal."""
    return os.isatty(fd)


def wants_color(when: str, environ: Mapping[str, str] = os.environ) -> bool:
    """Return whether to use color, based on the --color value, NO_COLOR and TERM.

    See https://no-color.org.
    """
    if when in ("always", "never"):
        return when == "always"
    return is_terminal() and not environ.get("NO_COLOR") and environ.get("TERM", "dumb") != "dumb"


def width(fd: int = 1) -> int:
    """Return the terminal width in columns, or 0 for a serial console or another kind of file."""
    try:
        return os.get_terminal_size(fd).columns
    except OSError:
        return 0


def size(fd: int = 1) -> os.terminal_size:
    """Return the size to draw for. A serial console reports none, and is taken as 80 x 24."""
    try:
        columns, lines = os.get_terminal_size(fd)
    except OSError:  # the terminal has hung up
        columns = lines = 0
    # On a serial console, `stty rows 50 cols 132` sets another size.
    return os.terminal_size((columns or 80, lines or 24))


def fold(line: str, start: int, columns: int = 80) -> str:
    """Wrap the part of a line that begins at column `start`, with a hanging indent."""
    room = max(1, columns - start)
    folded = line[:start]
    text = line[start:]
    while len(text) > room:
        end = text.rfind(" ", 0, room + 1)
        end = room if end <= 0 else end
        folded += f"{text[:end]}\n{' ' * start}"
        text = text[end:].lstrip()
    return folded + text


def colorize(text: str, color: str) -> str:
    """Wrap text in an ANSI color sequence, unless `color` is empty."""
    return f"\x1b[{color}m{text}\x1b[m" if color else text
