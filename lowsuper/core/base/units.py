"""Parsing and formatting of booleans, numbers, durations, sizes and modes.

Parsers perform no I/O. They raise ValueError with a message that is printed after "KEY=VALUE: ".
"""

from __future__ import annotations

Ns = int
"""A duration or a CLOCK_MONOTONIC timestamp, in nanoseconds.

This is a plain alias, because a NewType would cost a function call for each addition.
"""

RunId = int
"""Identifies one run of a daemon. Each daemon counts from 1; 0 means no run yet."""

SECOND = 1_000_000_000

MAX_SOCKET_PATH = 107  # bytes of sun_path, less the NUL; see unix(7)

_TRUE = frozenset(("", "true", "yes", "on", "1"))
_FALSE = frozenset(("false", "no", "off", "0"))
_DURATION_UNITS = {
    "": SECOND,
    "us": 1_000,
    "ms": 1_000_000,
    "s": SECOND,
    "sec": SECOND,
    "m": 60 * SECOND,
    "min": 60 * SECOND,
    "h": 3_600 * SECOND,
    "d": 86_400 * SECOND,
}
_NUMERALS = "0123456789."
_SIZE_UNITS = {"": 1, "b": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
NO_LIMIT = 100 * 365 * 86_400 * SECOND  # the longest duration


class AmbiguousValueError(ValueError):
    """A part of a value that 1.8.0 accepted, but hardly read as it was meant.

    `reading` is a valid text for what 1.8.0 made of `part`; see `config.values.parse_sparing_boot`.
    """

    def __init__(self, reason: str, part: str, reading: str) -> None:
        super().__init__(reason)
        self.part = part
        self.reading = reading


def parse_bool(text: str) -> bool:
    """Parse true/yes/on/1 or false/no/off/0. An empty string is true.

    Raises:
        ValueError: The text is not a boolean.
    """
    word = text.strip().lower()
    if word in _TRUE:
        return True
    if word in _FALSE:
        return False
    raise ValueError("invalid boolean; expected true or false")


def strip_comment(text: str) -> str:
    """Remove a trailing comment and surrounding quotes from a value.

    The file format supports neither, but both are common mistakes. This function is used for values
    that fail to parse as written.
    """
    # uWSGI reads `umask = 022 ; comment` as 0200.
    ends = [at for mark in ";#" if (at := text.find(mark)) >= 0]
    value = text[: min(ends, default=len(text))].strip()
    is_quoted = len(value) > 1 and value[0] in "\"'" and value[0] == value[-1]
    return value[1:-1].strip() if is_quoted else value


def parse_int(text: str, minimum: int = 0, maximum: int = (1 << 63) - 1) -> int:
    """Parse a decimal integer.

    Raises:
        ValueError: The text is not an integer between `minimum` and `maximum`.
    """
    digits = text.strip()
    unsigned = digits[1:] if digits[:1] in ("+", "-") else digits
    if not (unsigned.isascii() and unsigned.isdigit()):
        raise ValueError("must be an integer")
    if len(unsigned) > 30 or not minimum <= int(digits) <= maximum:
        raise ValueError(f"must be between {minimum} and {maximum}")
    return int(digits)


def _split_units(text: str) -> list[tuple[str, str]]:
    """Split text such as `1m30s` into (number, unit) pairs without validating them."""
    pairs: list[tuple[str, str]] = []
    number = unit = ""
    for char in text.strip().lower().replace(" ", ""):
        is_digit = char.isascii() and (char.isdigit() or char == ".")
        if is_digit and unit:
            pairs.append((number, unit))
            number = unit = ""
        if is_digit:
            number += char
        else:
            unit += char
    return [*pairs, (number, unit)]


def _has_split_number(text: str) -> bool:
    """Return whether only spaces separate two numbers, which `_split_units` would join."""
    words = text.split()
    neighbors = zip(words, words[1:], strict=False)  # noqa: RUF007
    return any(left[-1] in _NUMERALS and right[0] in _NUMERALS for left, right in neighbors)


def _is_one_duration(text: str, units: list[str]) -> bool:
    """Return whether units form one duration, as in `1m30`, unlike `1s 30s` or `1h30`."""
    if units[-1] and " " not in text.strip():
        return True  # scripts add times by joining them, as update-root does with `90s30s`
    scales = [_DURATION_UNITS[unit] for unit in units]
    if len(units) > 1 and not units[-1] and scales[-2] != _DURATION_UNITS["m"]:
        return False
    return scales == sorted(set(scales), reverse=True)


def parse_duration(text: str) -> Ns:
    """Parse `10s`, `1.5`, `500ms` or `1m30s` into nanoseconds. The default unit is seconds.

    Raises:
        ValueError: The duration is invalid or exceeds 100 years.
    """
    total = 0
    pairs = _split_units(text)
    for number, unit in pairs:
        whole, _, fraction = number.partition(".")
        if not whole + fraction or "." in fraction or unit not in _DURATION_UNITS:
            raise ValueError("invalid duration; expected a value such as 10, 1.5, 500ms, 30s or 2m")
        scale = _DURATION_UNITS[unit]
        total += int(whole or "0") * scale
        total += int(fraction or "0") * scale // 10 ** len(fraction)
    if total > NO_LIMIT:
        raise ValueError("must not exceed 100 years")
    if _has_split_number(text) or not _is_one_duration(text, [unit for _, unit in pairs]):
        reason = "ambiguous duration; write one such as 90s or 1h30m, or 1..30 for a backoff"
        raise AmbiguousValueError(reason, text.strip(), f"{total // SECOND}.{total % SECOND:09}s")
    return total


def format_duration(time: Ns) -> str:
    """Format a duration for display: `340 ms`, `5.2 s`, `3 min 20 s`, `2 h 5 min`."""
    if time < SECOND:
        return f"{time // 1_000_000} ms"
    seconds = time // SECOND
    if seconds < 60:
        tenths = time * 10 // SECOND % 10
        return f"{seconds}.{tenths} s" if tenths else f"{seconds} s"
    if seconds < 3600:
        return f"{seconds // 60} min {seconds % 60} s"
    if seconds < 86400:
        return f"{seconds // 3600} h {seconds % 3600 // 60} min"
    return f"{seconds // 86400} d {seconds % 86400 // 3600} h"


def parse_size(text: str) -> int:
    """Parse `4096`, `64k`, `10MB` or `1G` into bytes. Units are powers of 1024.

    Raises:
        ValueError: The size is invalid.
    """
    pairs = _split_units(text)
    number, unit = pairs[0]
    unit = (unit.removesuffix("ib") or unit) if unit.endswith("ib") else unit.removesuffix("b")
    if len(pairs) > 1 or not number.isdigit() or unit not in _SIZE_UNITS:
        raise ValueError("invalid size; expected a value such as 4096, 64k, 10M or 1G")
    size = int(number) * _SIZE_UNITS[unit]
    first, *groups = text.lower().rstrip("bikmgt \t").split()
    is_grouped = len(first) <= 3 and all(len(each) == 3 for each in groups)  # as in 10 000 000
    if groups and not is_grouped:
        reason = "ambiguous size; write one number, such as 4096, 64k, 10M or 1G"
        raise AmbiguousValueError(reason, text.strip(), str(size))
    return size


def parse_mode(text: str) -> int:
    """Parse an octal file mode or umask.

    Raises:
        ValueError: The text is not octal, or exceeds 7777.
    """
    digits = text.strip().lower().removeprefix("0o")
    if not digits or len(digits) > 5 or digits.strip("01234567") or int(digits, 8) > 0o7777:
        raise ValueError("invalid mode; expected an octal number such as 022")
    return int(digits, 8)
