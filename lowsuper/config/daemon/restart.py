"""Parsers for a daemon's restart policy keys."""

from __future__ import annotations

from lowsuper.config.values import parse_choice
from lowsuper.core.base.signals import parse_signal
from lowsuper.core.base.units import SECOND, Ns, parse_duration, parse_int

RESTART_POLICIES = ("always", "on-failure", "never")
GIVE_UP_ACTIONS = ("stop", "exit", "resign")
_ALIASES = {"on_failure": "on-failure", "no": "never", "yes": "always"}


def parse_restart(text: str) -> str:
    """Parse the restart policy: always, on-failure or never."""
    return parse_choice(text, RESTART_POLICIES, _ALIASES)


def parse_give_up(text: str) -> str:
    """Parse the action taken when a daemon exceeds its restart limit."""
    return parse_choice(text, GIVE_UP_ACTIONS, _ALIASES)


def parse_backoff(text: str) -> tuple[Ns, Ns]:
    """Parse `MIN[..MAX]` into the initial and maximum restart delay."""
    first_text, dots, longest_text = text.partition("..")
    first = parse_duration(first_text)
    longest = parse_duration(longest_text) if dots else first
    if first <= 0:
        raise ValueError("the initial delay must be greater than 0")
    if longest < first:
        raise ValueError("the maximum delay must not be less than the initial delay")
    return first, longest


def parse_max_restarts(text: str) -> tuple[int, Ns]:
    """Parse a restart limit of the form `COUNT[/INTERVAL]`; the interval defaults to 60s."""
    count, slash, window = text.partition("/")
    if not count.strip().isdecimal():
        raise ValueError("expected COUNT/INTERVAL, such as 5/60s")
    time = parse_duration(window) if slash else Ns(60 * SECOND)
    if time <= 0:
        raise ValueError("the interval must be greater than 0, as in 5/60s")
    return parse_int(count, 0, 1000), time


def parse_success_codes(text: str) -> tuple[int, ...]:
    """Parse a list for `parse_codes`, and add exit code 0."""
    return tuple(sorted({0, *parse_codes(text)}))


def parse_codes(text: str) -> tuple[int, ...]:
    """Parse exit codes, ranges and names such as SIGTERM, which become negative numbers."""
    words = text.replace(",", " ").replace(";", " ").split()
    if not words:
        raise ValueError("must not be empty")
    codes: set[int] = set()
    for word in words:
        if word.upper().startswith("SIG"):
            codes.add(-parse_signal(word))
            continue
        first, last = word.split("-", 1) if "-" in word[1:] else (word, word)
        start = parse_int(first, 0, 255)
        codes.update(range(start, parse_int(last, start, 255) + 1))
    return tuple(sorted(codes))
