"""The syntax of the files that systemd reads for EnvironmentFile=; see systemd.exec(5)."""

from __future__ import annotations

import re

_QUOTED = r"""[ \t]*(?:'([^']*)'?|"((?:\\.|[^"\\])*)"?)"""
_ENTRY = re.compile(
    rf"""\s+|[#;][^\r\n]*|(?P<name>[^=\r\n]*)
    (?:=(?P<quoted>(?:{_QUOTED})*)[ \t]*(?P<plain>(?:\\.|[^\\\r\n])*))?""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)


def parse(text: str) -> dict[str, str]:
    """Return the variables in a file, ignoring invalid lines as systemd does."""
    values: dict[str, str] = {}
    for entry in _ENTRY.finditer(text):
        name = (entry["name"] or "").rstrip(" \t")
        if entry["plain"] is None or not (name.isascii() and name.isidentifier()):
            continue
        parts = [
            single + re.sub(r'\\(?:\n|(["\\`$]))', r"\1", double)
            for single, double in re.findall(_QUOTED, entry["quoted"], re.DOTALL)
        ]
        chars = re.findall(r"\\.|.", entry["plain"], re.DOTALL)
        while chars and chars[-1] in (" ", "\t"):
            chars.pop()
        parts += [each[-1].strip("\r\n") for each in chars]
        values[name] = "".join(parts).partition("\0")[0]
    return values
