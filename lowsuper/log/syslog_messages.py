"""Pure functions for `syslog-socket`: the line of a message, and whose it is by its tag."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterable

from lowsuper.core.base.errors import escape_output
lazy from lowsuper.core.saved_state import SavedTag

MAX_TAGS = 1024
MAX_TAG_LENGTH = 64

# The priority, and then the rest of an RFC 5424 header or the timestamp of an RFC 3164 header.
# Some senders put their text directly after the priority, so each form must match exactly.
_RFC_5424 = rb"1 (?:-|\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\S*) \S+ (\S+) (\S+) \S+ (?:- |-$|(?=\[))"
_RFC_3164 = rb"(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec) [ \d]\d \d\d:\d\d:\d\d "
_HEADER = re.compile(rb"<\d{1,3}>(?:%s|%s)?" % (_RFC_5424, _RFC_3164))
_BYTE_ORDER_MARK = b"\xef\xbb\xbf"


def format_message(data: bytes, limit: int) -> str:
    """Return a datagram as one line of at most `limit` bytes, normally `TAG[PID]: TEXT`."""
    if header := _HEADER.match(data):
        tag = b"%s[%s]: " % header.groups() if header[1] else b""
        data = tag.replace(b"[-]", b"") + data[header.end() :].removeprefix(_BYTE_ORDER_MARK)
    text = data.rstrip(b"\0\r\n").decode("utf-8", "surrogateescape")
    line = escape_output(text).replace("\n", "\\n")
    return line.encode()[:limit].decode("utf-8", "ignore")


class TagTable:
    """Assigns the message of a sender that has left no trace, never to another user's daemon."""

    def __init__(self, saved: Iterable[SavedTag] = ()) -> None:
        self._names = {(uid, tag): set(names) for uid, tag, names in saved}

    def save_state(self) -> list[SavedTag]:
        """Return the argument for the table after a re-exec."""
        return [(uid, tag, sorted(names)) for (uid, tag), names in self._names.items()]

    def learn(self, uid: int, line: str, name: str) -> None:
        """Record the tag of a message that is known to come from a daemon."""
        tag, has_pid = _parse_tag(line)
        # The default tag of logger(1) is the user's name, which any script has too. It has no pid.
        if has_pid and ((uid, tag) in self._names or len(self._names) < MAX_TAGS):
            self._names.setdefault((uid, tag), set()).add(name)

    def keep(self, names: Container[str]) -> None:
        """Forget the daemons that are not among these."""
        kept = {key: {x for x in each if x in names} for key, each in self._names.items()}
        self._names = {key: each for key, each in kept.items() if each}

    def guess(self, uid: int, line: str, uid_of: Callable[[str], int | None]) -> str:
        """Return the daemon that alone has used this user and tag, or that the tag names, or ""."""
        tag, _ = _parse_tag(line)
        if names := self._names.get((uid, tag)):
            return min(names) if len(names) == 1 else ""
        return tag if tag and uid_of(tag) == uid else ""


def _parse_tag(line: str) -> tuple[str, bool]:
    """Return the tag of a line, or "", and whether a pid follows it."""
    head, colon, _ = line[:MAX_TAG_LENGTH].partition(":")
    tag, bracket, _ = head.partition("[")
    return (tag, bool(bracket)) if colon else ("", False)
