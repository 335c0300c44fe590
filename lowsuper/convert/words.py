"""Shell quoting for the commands in a generated configuration.

`parse_command` splits a command as a shell does, so every special character is quoted. Sequences
that the configuration parser would expand (`$(...)`, `@(...)` and `%(...)`) are broken up with
quotes.
"""

from __future__ import annotations

import re
import shlex

from lowsuper.config.expand import find_references
from lowsuper.convert.form import REFERENCE
from lowsuper.core.command import parse_command

_SAFE = re.compile(r"[\w@%+=:,./-]+", re.ASCII)
_SHELL_VARIABLE = re.compile("\0([~{])([^\0]*)\0")
_LIVE = re.compile('["$`\\\\!\0]')  # special inside double quotes
_STARTS = "$@%"
_NAME = re.compile(r"\w+\)")


def quote(word: str) -> str:
    """Quote one argument for the shell, leaving its variable references expandable."""
    pieces = _SHELL_VARIABLE.split(word)
    has_lines = "\n" in word or "\r" in word
    quoted: list[str] = []
    for place in range(0, len(pieces), 3):
        text, kind, name = (*pieces[place : place + 3], "", "")[:3]
        if text or len(pieces) == 1:
            quoted.append(_quote_text(_escape(text) if has_lines else text))
        if kind:
            quoted.append(f"${name}" if kind == "~" else f'"${{{name}}}"')
    if has_lines:
        # A configuration value cannot contain a newline, so generate it with printf(1).
        forms = "".join("%s" if each.startswith('"${') else "%b" for each in quoted)
        return f'"$(printf {forms} {" ".join(quoted)})"'
    return "".join(quoted)


def _quote_text(text: str) -> str:
    if _SAFE.fullmatch(REFERENCE.sub("x", text)):
        return text
    if "'" in text and not _LIVE.search(text):
        return f'"{text}"'
    return "'" + text.replace("'", "'\\''") + "'"


def _escape(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n").replace("\r", "\\r")


def join(words: list[str]) -> str:
    """Quote the arguments and join them into a command line."""
    return " ".join(map(quote, words))


def keep_or_join(text: str, words: list[str]) -> str:
    """Return `text` if lowsuper splits it into `words`; otherwise quote and join `words`."""
    if _SHELL_VARIABLE.search(text):
        return join(words)
    plain = [REFERENCE.sub("x", word) for word in words]
    try:
        command = parse_command(REFERENCE.sub("x", text))
    except ValueError:
        return join(words)
    same = not command.shell and list(command.argv) == plain and "\n" not in text
    return text if same else join(words)


def split(text: str) -> list[str]:
    """Split a command into arguments with shlex, as supervisord and Compose do.

    Raises:
        ValueError: A quote is unterminated.
    """
    return shlex.split(text)


def shield(text: str) -> str:
    """Protect a shell command from placeholder expansion without changing its meaning.

    Empty quotes are inserted between the `%` and `(` of `'%(name)s'`. The command substitution
    `$(name)` becomes `$( name)`.
    """
    if not any(find_references(text, symbol) for symbol in _STARTS):
        return text
    parts: list[str] = []
    outer: list[str] = []  # the quote character enclosing each open $(
    quoted = ""
    at = 0
    while at < len(text):
        char, after = text[at], text[at + 1 : at + 2]
        at += 1
        parts.append(char)
        if char == "\\" and quoted != "'":
            parts.append(after)
            at += 1
        elif char in "\"'" and quoted in ("", char):
            quoted = "" if quoted else char
        elif char in _STARTS and after == "(":
            if char == "$" and quoted != "'":
                outer.append(quoted)
                quoted = ""
                parts.append("( " if _NAME.match(text, at + 1) else "(")
                at += 1
            elif quoted:
                parts.append(quoted * 2)
        elif char == "(" and outer and not quoted:
            outer.append("")
        elif char == ")" and outer and not quoted:
            quoted = outer.pop()
    return "".join(parts)
