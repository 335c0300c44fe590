"""The default syntax of an `envfile`: the assignments of sh(1), without expansion."""

from __future__ import annotations

import io
from collections.abc import Iterator
from errno import EINVAL

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.text import UTF_16_MARKS, UTF_16_REASON, decode_file
from lowsuper.core.spec.values import EnvChange

COMMENT_ADVICE = "quote the value, or set envfile_syntax to compose or systemd"
_CALL = "envfile"


def parse(data: bytes, path: str) -> list[EnvChange]:
    """Parse `NAME=value` lines.

    Blank lines, lines that start with # or ;, and a leading `export ` are ignored. A quoted value
    may span lines and be followed by a comment; in double quotes, backslash escapes work as in sh.
    An unquoted value is the literal rest of the line, except in `NAME=word # comment`.

    Raises:
        KernelError: EINVAL, with the line number but never the line's contents.
    """
    return [change for _, change, _ in _read_assignments(data, path)]


def describe_comments(data: bytes) -> list[str]:
    """Return warnings about the unquoted values that programs read differently; never a value.

    Raises:
        KernelError: As for `parse`.
    """
    numbers: dict[str, list[str]] = {}
    for number, change, unquoted in _read_assignments(data, ""):
        if " #" in unquoted.replace("\t", " "):
            is_whole = change.value == unquoted.strip()
            effect = "is part of the value" if is_whole else "starts a comment"
            numbers.setdefault(effect, []).append(str(number))
    return [f"# {effect} on line {', '.join(lines)}" for effect, lines in numbers.items()]


def _read_assignments(data: bytes, path: str) -> Iterator[tuple[int, EnvChange, str]]:
    """Yield the line number, the assignment, and the text after "=" unless that is quoted."""
    if data.startswith(UTF_16_MARKS):
        raise KernelError(_CALL, EINVAL, path, UTF_16_REASON)
    # Unlike splitlines, this ends a line only at LF, CR and CRLF.
    lines = enumerate(io.StringIO(decode_file(data), newline=""), 1)
    for number, line in lines:
        if line.lstrip()[:1] in ("", "#", ";"):
            continue
        name, equals, rest = line.partition("=")
        name = name.lstrip().removeprefix("export ").strip()
        if not equals or not name or "\0" in line or any(map(str.isspace, name)):
            raise KernelError(_CALL, EINVAL, f"{path}:{number}", "expected NAME=value")
        if rest.lstrip().startswith(("'", '"')):
            value = _read_quoted(rest.lstrip(), lines, f"{path}:{number}")
            yield number, EnvChange(name, value), ""
        else:
            yield number, EnvChange(name, _strip_comment(rest)), rest


def _strip_comment(value: str) -> str:
    """Remove a # between blanks, and the rest, if at most one word precedes it.

    Any other # may belong to a password or a title, and systemd and Docker keep it too.
    """
    words = value.split()
    if words[:1] == ["#"] and value[0].isspace():
        return ""
    return words[0] if words[1:2] == ["#"] else value.strip()


def _read_quoted(text: str, lines: Iterator[tuple[int, str]], location: str) -> str:
    """Parse a value of adjacent quoted strings, which is how tools write an apostrophe.

    `text` starts at the opening quote. `location` is FILE:LINE for error messages.
    """
    parts: list[str] = []
    while text.startswith(("'", '"', "\\'")):
        if text[0] == "\\":
            part, text = "'", text[2:]
        else:
            part, text = _read_string(text, lines, location)
        parts.append(part)
    if text.strip() and not (text[0].isspace() and text.lstrip()[0] == "#"):
        raise KernelError(_CALL, EINVAL, location, "unexpected text after the closing quote")
    value = "".join(parts)
    if "\0" in value:
        raise KernelError(_CALL, EINVAL, location, "value contains a NUL byte")
    return value


def _read_string(text: str, lines: Iterator[tuple[int, str]], location: str) -> tuple[str, str]:
    """Return one quoted string, which can consume further lines, and the text after it."""
    quote = text[0]
    rest = text[1:]
    inner: list[str] = []
    while (end := _find_closing_quote(rest, quote)) < 0:
        inner.append(rest)
        _, following = next(lines, (0, None))
        if following is None:
            raise KernelError(_CALL, EINVAL, location, "unterminated quote")
        rest = following
    value = "".join(inner) + rest[:end]
    return value if quote == "'" else _unescape(value), rest[end + 1 :]


def _find_closing_quote(text: str, quote: str) -> int:
    """Return the index of the closing quote, or -1."""
    index = 0
    while index < len(text):
        if text[index] == quote:
            return index
        index += 2 if text[index] == "\\" and quote == '"' else 1
    return -1


def _unescape(text: str) -> str:
    """Resolve backslash escapes in double-quoted text (POSIX Shell Command Language, 2.2.3)."""
    if "\\" not in text:
        return text
    chars: list[str] = []
    rest = iter(text)
    for char in rest:
        after = next(rest, "") if char == "\\" else ""
        if char != "\\":
            chars.append(char)
        elif after not in ("$", "`", '"', "\\", "\n"):
            chars.append(char + after)
        elif after != "\n":
            chars.append(after)
    return "".join(chars)
