"""Parse the `key=value,key=value` syntax of `attach-daemon2`.

As in uWSGI, a comma ends an item, the first `=` ends the key, and a backslash escapes any
character. Unlike in uWSGI, commas can be quoted, whitespace around commas is ignored, and `=` is
optional.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record


class KeyValueItem(Record):
    """One `key=value` item of a comma-separated list."""

    key: str
    value: str | None  # None: written without "="
    blank: bool  # the key has leading whitespace, so uWSGI would ignore it


class _RawItem(Record):
    text: str  # with escapes removed
    equals: int  # index of the first unescaped "=", or -1


def _split(text: str) -> list[_RawItem]:
    if "\\" not in text and '"' not in text and "'" not in text:
        return [_RawItem(part, part.find("=")) for part in text.split(",")]
    parts: list[_RawItem] = []
    current: list[str] = []
    equals = -1
    quote = ""
    escaped = False
    for char in text:
        if escaped:
            current.append(char)
            escaped = False
            continue
        if char == "\\":
            escaped = True
            continue
        if char == "," and not quote:
            parts.append(_RawItem("".join(current), equals))
            current = []
            equals = -1
            continue
        if char == "=" and equals < 0 and not quote:
            equals = len(current)
        if char in "\"'" and (not quote or char == quote):
            quote = "" if quote else char
        current.append(char)
    if quote:
        raise ValueError(f"missing closing {quote}")
    parts.append(_RawItem("".join(current), equals))
    return parts


def parse_items(text: str) -> list[KeyValueItem]:
    """Split a key-value list into its non-empty items.

    Quotes are kept in the values because the command parser needs them.

    Raises:
        ValueError: A quote is unterminated.
    """
    items: list[KeyValueItem] = []
    for part in _split(text):
        if not part.text.strip():
            continue
        blank = part.text[0] in " \t"
        if part.equals < 0:
            items.append(KeyValueItem(part.text.strip(), None, blank))
        else:
            key = part.text[: part.equals]
            value = part.text[part.equals + 1 :]
            items.append(KeyValueItem(key.strip(), value.strip(), blank))
    return items


def unquote(value: str) -> str:
    """Remove a pair of quotes that encloses the entire value."""
    if len(value) > 1 and value[0] in "\"'" and value.find(value[0], 1) == len(value) - 1:
        return value[1:-1]
    return value


def format_items(items: list[KeyValueItem]) -> str:
    """Format items as a key-value list; the inverse of `parse_items`."""
    texts: list[str] = []
    for item in items:
        text = _escape(item.key)
        texts.append(text if item.value is None else f"{text}={_escape(item.value)}")
    return ",".join(texts)


def _escape(text: str) -> str:
    return "".join("\\" + char if char in "\\,='\"" else char for char in text)
