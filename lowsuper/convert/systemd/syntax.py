"""The syntax of systemd unit files; see systemd.syntax(7) and systemd.time(7)."""

from __future__ import annotations

import re
from collections.abc import Iterator

from lowsuper.convert.model import ConvertError
from lowsuper.core.base.record import Record

BOOLEANS = {
    **dict.fromkeys(("1", "yes", "y", "true", "t", "on"), "true"),
    **dict.fromkeys(("0", "no", "n", "false", "f", "off"), "false"),
}
_ESCAPES = dict(zip("abfnrtvs\\\"'", "\a\b\f\n\r\t\v \\\"'", strict=True))
_TOKEN = re.compile(r"\\(?:x[\da-fA-F]{2}|u[\da-fA-F]{4}|U[\da-fA-F]{8}|[0-3][0-7]{2}|.)|.")
_WORD = re.compile(r"""(?:\\.?|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[^ \t"'\\])+|(["'])""")
_TIME = re.compile(r"\s*(\d{1,20}(?:\.\d{1,20})?|\.\d{1,20})\s*([^\d\s.]*)", re.ASCII)
_SECOND = 1_000_000
_MICROSECONDS = {
    **dict.fromkeys(("us", "usec", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s"), 1),
    **dict.fromkeys(("ms", "msec"), 1000),
    **dict.fromkeys(("", "s", "sec", "second", "seconds"), _SECOND),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60 * _SECOND),
    **dict.fromkeys(("h", "hr", "hour", "hours"), 3600 * _SECOND),
    **dict.fromkeys(("d", "day", "days"), 86_400 * _SECOND),
    **dict.fromkeys(("w", "week", "weeks"), 604_800 * _SECOND),
    **dict.fromkeys(("M", "month", "months"), 2_629_800 * _SECOND),
    **dict.fromkeys(("y", "year", "years"), 31_557_600 * _SECOND),
}


class UnitSetting(Record):
    """An assignment in a unit file."""

    section: str
    key: str
    value: str
    location: str  # FILE:LINE


def read_lines(text: str, path: str) -> Iterator[UnitSetting]:
    """Yield the settings of a unit file, or raise ConvertError if a line is malformed."""
    section = ""
    location = ""
    pending: list[str] = []
    for number, raw in enumerate([*text.split("\n"), ""], 1):
        if raw.lstrip()[:1] in ("#", ";"):
            continue
        if not pending:
            location = f"{path}:{number}"
        if (len(raw) - len(raw.rstrip("\\"))) % 2:
            pending.append(raw[:-1])
            continue
        line = " ".join([*pending, raw]).strip(" \t")
        pending = []
        key, equals, value = line.partition("=")
        if line.startswith("[") and line.endswith("]"):
            section = line[1:-1]
        elif equals:
            yield UnitSetting(section, key.strip(" \t"), value.strip(" \t"), location)
        elif line:
            raise ConvertError(f"{location}: expected KEY=VALUE or [SECTION]")


def split_words(text: str) -> Iterator[str]:
    """Yield the words of a value with their quotes; raise ConvertError if one is unbalanced."""
    for word in _WORD.finditer(text):
        if word[1]:
            raise ConvertError(f"missing closing {word[1]}")
        yield word[0]


def unquote(word: str, *, strict: bool = False) -> str:
    """Remove quotes and decode escapes. An unknown escape is kept, or an error if `strict`."""
    chars: list[str] = []
    quote = ""
    for token in _TOKEN.findall(word):
        if token in ("'", '"') and quote in ("", token):
            quote = "" if quote else token
        elif len(token) == 1:
            chars.append(token)
        elif (char := _unescape(token[1:])) or not strict:
            chars.append(char or token)
        else:
            raise ConvertError("invalid escape sequence")
    return "".join(chars).encode("utf-8", "surrogateescape").decode("utf-8", "surrogateescape")


def _unescape(text: str) -> str:
    """Decode the text after a backslash; return "" if it is invalid."""
    if len(text) == 1:
        return _ESCAPES.get(text, "")
    code = int(text, 8) if text[0].isdigit() else int(text[1:], 16)
    if not 0 < code <= 0x10FFFF or 0xD800 <= code <= 0xDFFF:
        return ""
    return chr(code) if text[0] in "uU" else bytes([code]).decode("utf-8", "surrogateescape")


def convert_time(text: str, factor: int = 1, divisor: int = 1) -> str:
    """Convert a time span to a lowsuper duration; return "0" for zero and "" for `infinity`.

    The time is multiplied by `factor` and divided by `divisor`.

    Raises:
        ConvertError: The time span is invalid.
    """
    if text == "infinity":
        return ""
    total = position = 0
    while position < len(text) or not position:
        part = _TIME.match(text, position)
        if part is None or part[2] not in _MICROSECONDS:
            raise ConvertError(f"invalid time span: {text}")
        whole, _, fraction = part[1].partition(".")  # a float would be inexact
        total += int(whole + fraction) * _MICROSECONDS[part[2]] // 10 ** len(fraction)
        position = part.end()
    total = total * factor // divisor
    units = ("d", "h", "m", "s", "ms", "us")
    unit = next(each for each in units if not total % _MICROSECONDS[each])
    return f"{total // _MICROSECONDS[unit]}{unit}" if total else "0"
