"""Timestamps and colors in a line of daemon output."""

from __future__ import annotations

_STAMP_SHAPE = "0000-00-00T00:00:00.000Z "  # see csrc/helper/output/stamp.c
_ZERO_DIGITS = str.maketrans("123456789", "0" * 9)
_CSI = "\x1b["  # see console_codes(4)


def split_stamp(line: str) -> tuple[str, str]:
    """Return a line's timestamp, or "" if it has none, and the rest. Stamps sort by time."""
    size = len(_STAMP_SHAPE)
    if line[:size].translate(_ZERO_DIGITS) != _STAMP_SHAPE:
        return "", line
    return line[: size - 1], line[size:]


def split_colors(line: str) -> list[tuple[str, str]]:
    """Split a line into pairs of a color sequence (SGR) or "", and the text that follows it."""
    first, *parts = line.split(_CSI)
    pairs = [("", first)]
    for part in parts:
        rest = part.lstrip("0123456789;:")
        if rest.startswith("m"):
            pairs.append((_CSI + part[: len(part) - len(rest) + 1], rest[1:]))
        else:
            pairs.append(("", _CSI + part))
    return pairs
