"""The times of `logs --since`, and daemon output on a terminal."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from lowsuper.commands.logs import MAX_LINES, describe_missing, parse_since
from lowsuper.commands.screen import escape_line
from lowsuper.commands.subcommands import UsageError

NOW = datetime(2026, 1, 31, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    "text", ["90m", "10:30Z", "2026-01-31 11:30+01:00", "2026-01-31t10:30:00z"]
)
def test_since(text):
    assert parse_since(text, NOW) == "2026-01-31T10:30:00.000Z"


@pytest.mark.parametrize("text", ["", "soon", "25:00", "2026-13-01", "-5m", "9999999d"])
def test_invalid_since(text):
    with pytest.raises(UsageError):
        parse_since(text, NOW)


def test_only_colors_reach_the_terminal():
    line = "\x1b[1;32ma\x1b[2J\x1b]0;b\a\x1b[>4;2m\t"
    rest = "a\\x1b[2J\\x1b]0;b\\x07\\x1b[>4;2m\t"
    assert escape_line(line, color=True) == f"\x1b[1;32m{rest}\x1b[m"
    assert escape_line(line) == rest


ONE, TWO, THREE = (f"2026-01-31T0{hour}:00:00.000Z" for hour in (1, 2, 3))


@pytest.mark.parametrize(
    ("length", "older", "since", "count", "is_reported"),
    [
        (1, {}, ONE, 50, False),
        (1, {"reason": "overwritten"}, "", None, False),
        (1, {"reason": "overwritten"}, ONE, None, True),
        (1, {"reason": "overwritten"}, THREE, None, False),
        (1, {"reason": "size-limit"}, "", 50, True),
        (0, {"reason": "earlier-master", "until": TWO}, ONE, None, True),
        (0, {"reason": "earlier-master", "until": TWO}, THREE, None, False),
        (MAX_LINES, {}, ONE, None, True),
        (MAX_LINES, {}, "", MAX_LINES, False),
        (MAX_LINES, {}, "", MAX_LINES + 1, True),
    ],
)
def test_only_requested_lines_count_as_missing(length, older, since, count, is_reported):
    response = {"lines": [f"{TWO} text"] * length, "older": older}
    assert bool(describe_missing("web", response, since, count)) == is_reported
