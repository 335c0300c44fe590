"""The value types of settings, and validation of daemon and instance names."""

from __future__ import annotations

from lowsuper.core.units import nearest_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

# The types defined in lowsuper.conf(5). A setting with a special format declares that format
# instead, such as "NAME=VALUE" or "stop|exit".
ADDRESS = "address"
BOOLEAN = "boolean"
COMMAND = "command"
DIRECTORY = "directory"
GROUP = "group"
INTEGER = "integer"
MODE = "mode"
NAME = "name"
NAMES = "names"
PATH = "path"
SIGNAL = "signal"
SIZE = "size"
TIME = "time"
TIME_RANGE = "TIME[..TIME]"
USER = "user"

NAME_LENGTH = 64
"""The longest name of a daemon or an instance, in bytes: it becomes a directory's name."""

NAME_MARKS = "-_.@:+"


def parse_name(text: str) -> str:
    """Return the name of a daemon or an instance.

    Raises:
        ValueError: it is not fit for the name of a directory.
    """
    if not text:
        raise ValueError("is empty")
    if len(text.encode("utf-8", "surrogateescape")) > NAME_LENGTH:
        raise ValueError(f"is longer than {NAME_LENGTH} bytes")
    if text.startswith("."):
        raise ValueError("begins with a dot")
    for char in text:
        if not (char.isascii() and char.isalnum()) and char not in NAME_MARKS:
            raise ValueError(f"holds {char!r}; names have letters, digits and {NAME_MARKS} only")
    return text


def choose(text: str, words: Sequence[str], spellings: Mapping[str, str] | None = None) -> str:
    """Return the word that a text is, in small or capital letters.

    Args:
        text: as it is written.
        words: all that it can be.
        spellings: other ways to write some of them.

    Raises:
        ValueError: it is none of them.
    """
    word = text.strip().lower()
    word = (spellings or {}).get(word, word)
    if word not in words:
        near = nearest_name(word, words)
        hint = f"; did you mean {near}?" if near else ""
        raise ValueError(f"is none of {', '.join(words)}{hint}")
    return word
