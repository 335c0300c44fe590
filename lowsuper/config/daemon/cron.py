"""Parsers for the keys of scheduled daemons and for uWSGI's `cron` options."""

from __future__ import annotations

from lowsuper.config.read.keyval import parse_items
from lowsuper.core.base.record import Record
from lowsuper.core.base.units import SECOND, Ns, parse_duration, parse_int
from lowsuper.core.spec.crontab import parse_schedule

_NEVER = "the schedule never matches any date"
_MAX_NUMBER = 1 << 31
_NOT_UNIQUE = ("", "0", "false", "no", "off")
_KEYS = ("minute", "hour", "day", "month", "week", "unique", "harakiri", "legion")


class CronJob(Record):
    """A job defined by one of uWSGI's `cron` options."""

    at: str  # five crontab fields
    command: str
    legion: str | None = None
    harakiri: Ns | None = None  # timeout; 0: unlimited; None: use cron-harakiri
    unique: bool = False  # skip a run while the previous run is still active


def parse_at(text: str) -> tuple[str, ...]:
    """Parse a five-field crontab expression."""
    return (parse_schedule(text),)


def parse_every(text: str) -> Ns:
    """Parse the interval between scheduled runs, which must be at least one second."""
    every = parse_duration(text)
    if every < SECOND:
        raise ValueError("must be at least 1 s; remove `every` to run the daemon continuously")
    return every


def read(form: str, text: str) -> CronJob:
    """Parse a uWSGI cron option: `MINUTE HOUR DAY MONTH WEEKDAY COMMAND`.

    `form` selects a variant: "legion" (prefixed with a legion name), "keys" (`KEY=VALUE,...
    COMMAND`), "unique" (no overlapping runs) or "".

    Raises:
        ValueError: The syntax is invalid or the schedule never matches.
    """
    cron = _read_keys(text) if form == "keys" else _read_fields(text, has_legion=form == "legion")
    parse_schedule(cron.at)
    return cron.replace(unique=True) if form == "unique" else cron


def _read_fields(text: str, *, has_legion: bool) -> CronJob:
    legion = None
    if has_legion:
        legion, _, text = text.strip().partition(" ")
    parts = text.split(None, 5)
    if len(parts) < 6:
        raise ValueError("expected MINUTE HOUR DAY MONTH WEEKDAY COMMAND")
    return CronJob(_translate(*map(_parse_number, parts[:5])), parts[5], legion)


def _read_keys(text: str) -> CronJob:
    first, _, rest = text.strip().partition(" ")
    values: dict[str, str] = {}
    if "=" in first:
        values = {item.key: item.value or "" for item in parse_items(first)}
        text = rest
    unknown = next((key for key in values if key not in _KEYS), None)
    if unknown is not None:
        raise ValueError(f"unknown key {unknown}; expected one of {', '.join(_KEYS)}")
    if not text.strip():
        raise ValueError("missing command after the KEY=VALUE list")
    harakiri = values.get("harakiri")
    return CronJob(
        _translate(*(_parse_number(values.get(key, "-1")) for key in _KEYS[:5])),
        text.strip(),
        values.get("legion"),
        None if harakiri is None else max(0, _parse_number(harakiri)) * SECOND,
        unique=values.get("unique", "0").strip().lower() not in _NOT_UNIQUE,
    )


def _parse_number(text: str) -> int:
    return parse_int(text, -_MAX_NUMBER, _MAX_NUMBER)


def _translate(minute: int, hour: int, day: int, month: int, week: int) -> str:
    """Convert uWSGI cron numbers, where -N means every multiple of N, to crontab fields.

    uWSGI requires both day and weekday to match if either is negative; otherwise one match is
    enough. A crontab requires both if either field starts with `*`.

    Raises:
        ValueError: The schedule never matches or has no crontab equivalent.
    """
    week = 0 if week == 7 else week
    for value, last in ((minute, 59), (hour, 23), (day, 31), (month, 12), (week, 6)):
        if value > last:
            raise ValueError(_NEVER)
    days = _list_multiples(day, 31)
    weekdays = str(week) if week >= 0 else _step(week)
    if day < -1 and week >= 0:
        if week:
            raise ValueError("a day interval cannot be combined with a weekday")
        weekdays = "*/8"  # Sunday only
    return f"{_step(minute)} {_step(hour)} {days} {_list_multiples(month, 12)} {weekdays}"


def _step(value: int) -> str:
    """Convert a uWSGI cron number to a zero-based crontab field."""
    if value >= 0:
        return str(value)
    return "*" if value == -1 else f"*/{-value}"


def _list_multiples(value: int, last: int) -> str:
    """Convert a uWSGI cron number to a one-based crontab field."""
    if value >= 0:
        if value == 0:
            raise ValueError(_NEVER)
        return str(value)
    multiples = range(-value, last + 1, -value)
    if not multiples:
        raise ValueError(_NEVER)
    return "*" if value == -1 else ",".join(map(str, multiples))
