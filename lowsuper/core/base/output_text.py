"""Timestamps, colors and stack traces in daemon output."""

from __future__ import annotations

_STAMP_SHAPE = "0000-00-00T00:00:00.000Z "  # see csrc/helper/output/stamp.c
_ZERO_DIGITS = str.maketrans("123456789", "0" * 9)
_CSI = "\x1b["  # see console_codes(4)

SEARCHED_LINES = 2000  # the input of `excerpt`; a stack overflow in Java prints 1024 frames
USUAL_LINES, MAX_LINES = 20, 50  # its result
MESSAGE_LINES = 10  # before a trace
FIRST_FRAMES, LAST_FRAMES = 5, 4  # the lines that remain of a long trace


def split_stamp(line: str) -> tuple[str, str]:
    """Return a line's timestamp, or "" if it has none, and the rest. Stamps sort by time."""
    size = len(_STAMP_SHAPE)
    if line[:size].translate(_ZERO_DIGITS) != _STAMP_SHAPE:
        return "", line
    return line[: size - 1], line[size:]


def drop_before(lines: list[str], stamp: str) -> list[str]:
    """Remove the lines up to the last one with an earlier timestamp.

    If that is the last line, all remain, because the clock may have been stepped.
    """
    older = [n for n, line in enumerate(lines) if "" < split_stamp(line)[0] < stamp]
    return lines[max(older, default=-1) + 1 :] or lines


def excerpt(lines: list[str]) -> list[str]:
    """Return the end of a daemon's output, including the error message of a final stack trace.

    The message precedes the trace in Node, Java and Go, and follows it in Python. Long traces
    therefore lose their middle.
    """
    texts = ["".join(text for _, text in split_colors(split_stamp(x)[1])) for x in lines]
    kept: list[tuple[str, bool]] = []  # each line, and whether it belongs to a long trace
    start = 0
    for index, text in enumerate((*texts, None)):
        if text is not None and _is_frame(text, "".join(texts[index + 1 : index + 2])):
            continue
        trace = lines[start:index]
        if (omitted := len(trace) - FIRST_FRAMES - LAST_FRAMES) > 1:
            trace[FIRST_FRAMES:-LAST_FRAMES] = [f"    [{omitted} lines omitted]"]
        kept += [(line, len(trace) > 1) for line in trace]
        kept += [(line, False) for line in lines[index : index + 1]]
        start = index + 1
    kept = kept[-MAX_LINES:]
    first = next((index for index, (_, is_trace) in enumerate(kept) if is_trace), len(kept))
    return [line for line, _ in kept[max(0, min(first - MESSAGE_LINES, len(kept) - USUAL_LINES)) :]]


def _is_frame(text: str, following: str) -> bool:
    """Return whether a line may be part of a stack trace. Only Go does not indent all of them."""
    is_go_function = following.startswith("\t") and (".go:" in following or ".s:" in following)
    return not text[:1].strip() or text.startswith("goroutine ") or is_go_function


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
