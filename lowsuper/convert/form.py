r"""The intermediate representation that the converters build and the writer formats.

Values are stored unescaped. A variable that is expanded later is enclosed in NUL bytes, which
cannot occur in the input. Its first character selects the output syntax. `\0$NAME\0` becomes
`$(NAME)`, which lowsuper expands when it loads the configuration. `\0{NAME:-text\0` becomes
`"${NAME:-text}"` and `\0~NAME\0` becomes `$NAME`; the command's shell expands these two.
"""

from __future__ import annotations

import re

from lowsuper.config.keys import clean_name
from lowsuper.core.record import Record

MOST_DAEMONS = 1_000
"""Maximum number of daemons in a converted file."""
_MOST_TEXT = 1 << 22

REFERENCE = re.compile("\0([$~{])([^\0]*)\0")


class ConvertError(ValueError):
    """A file cannot be converted; the message is shown to the user."""


class Setting(Record):
    """A `key = value` line of the generated configuration."""

    key: str
    value: str
    raw: bool = False  # already in lowsuper syntax, so not escaped


class Note(Record):
    """A comment in the generated configuration, usually about an unsupported setting."""

    text: str


class Daemon:
    """A `[daemon:NAME]` section of the generated configuration."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.lines: list[Setting | Note] = []
        self.off = ""  # if not empty, the whole section is commented out

    def set(self, key: str, value: str, *, raw: bool = False) -> None:
        """Append a `key = value` line to the section."""
        self.lines.append(Setting(key, value, raw))

    def note(self, key: str, value: str | None, reason: str) -> None:
        """Append a comment that explains why a setting was dropped or changed."""
        self.lines.append(describe(key, value, reason))

    @property
    def is_waited_for(self) -> bool:
        """Whether the daemon starts automatically, so that other daemons can depend on it."""
        return not self.off and all(getattr(line, "key", "") != "start" for line in self.lines)


class Form:
    """The generated configuration: master options and daemon sections."""

    def __init__(self) -> None:
        self.master: list[Setting | Note] = []
        self.daemons: list[Daemon] = []
        self.rest: list[str] = []  # copied to the output unchanged
        self.taken: set[str] = set()  # daemon names already in use
        self._size = 0

    def add(self, wanted: str, size: int = 0) -> Daemon:
        """Add a daemon section, making its name valid and unique.

        Args:
            preferred_name: The name in the input file.
            size: The length of the source text. It counts towards the output limit, because one
                definition can expand to many daemons.

        Raises:
            ConvertError: There are too many daemons, or the output is too large.
        """
        self._size += size
        if self._size > _MOST_TEXT:
            raise ConvertError(f"output would be larger than {_MOST_TEXT >> 20} MiB")
        if len(self.daemons) >= MOST_DAEMONS:
            raise ConvertError(f"too many daemons; the limit is {MOST_DAEMONS}")
        base = name = clean_name(REFERENCE.sub(r"\2", wanted)) or "daemon"
        count = 1
        while name in self.taken:
            count += 1
            name = f"{base}-{count}"
        self.taken.add(name)
        self.daemons.append(Daemon(name))
        return self.daemons[-1]

    def say(self, text: str) -> None:
        """Append a comment to the `[lowsuper]` section."""
        self.master.append(Note(text))

    def set(self, key: str, value: str, *, raw: bool = False) -> None:
        """Append an option to the `[lowsuper]` section."""
        self.master.append(Setting(key, value, raw))

    def note(self, key: str, value: str | None, reason: str) -> None:
        """Append a comment that explains why a global option was dropped or changed."""
        self.master.append(describe(key, value, reason))


_SECRET = re.compile(r"pass|secret|token|credential", re.IGNORECASE)


def describe(key: str, value: str | None, reason: str) -> Note:
    """Return a comment about a setting, hiding the value if it may be a secret."""
    shown = "" if value is None else " = " + ("..." if _SECRET.search(key) else value)
    return Note(f"{key}{shown}: {reason}")


def refer(kind: str, name: str) -> str:
    """Return the NUL-delimited marker for a variable; `kind` is `$`, `{` or `~`."""
    return f"\0{kind}{name}\0"


def show(text: str) -> str:
    """Replace variable markers with `${NAME}` for use in comments and messages."""
    return REFERENCE.sub(r"${\2}", text)
