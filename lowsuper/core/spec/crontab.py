"""Parsing and evaluation of five-field crontab(5) schedules.

The caller supplies the time and the time zone. cronsim and datetime are imported on first use.
"""

from __future__ import annotations

from datetime import UTC, datetime
lazy from datetime import tzinfo

from lowsuper.core.base.units import SECOND, Ns

MAX_LENGTH = 200
"""The maximum length of a schedule, in characters."""

_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_START = 1_600_000_000  # an arbitrary start time for checking that a schedule ever matches


class CronsimMissingError(ValueError):
    """The cronsim package, which parses schedules, is not installed."""


def parse_schedule(text: str) -> str:
    """Validate and normalize `MINUTE HOUR DAY MONTH WEEKDAY` or an alias such as @daily.

    Raises:
        ValueError: The schedule is invalid or never matches.
        CronsimMissingError: cronsim is not installed.
    """
    fields = _ALIASES.get(text.strip().lower(), text)
    if len(fields) > MAX_LENGTH:
        raise ValueError(f"schedule must not exceed {MAX_LENGTH} characters")
    count = len(fields.split())
    if count != 5:
        raise ValueError(f"expected 5 fields (minute, hour, day, month, weekday), got {count}")

    if find_next(fields, Ns(_START * SECOND), UTC) is None:
        raise ValueError("schedule never matches any date")
    return " ".join(fields.split())


def has_fixed_time(fields: str) -> bool:
    """Return whether a schedule has no wildcard in its minute and hour fields."""
    minute, hour, *_ = fields.split()
    return not (minute.startswith("*") or hour.startswith("*"))


def find_next(fields: str, after: Ns, zone: tzinfo) -> Ns | None:
    """Return the first time after `after` that matches the schedule, or None.

    A time skipped by a daylight saving change matches at the end of the gap. A repeated time
    matches once, unless the schedule runs every hour.

    Args:
        fields: A schedule returned by `parse_schedule`.
        after: CLOCK_REALTIME in nanoseconds.

    Raises:
        ValueError: A field is invalid.
        CronsimMissingError: cronsim is not installed.
    """
    try:
        from cronsim import CronSim, CronSimError
    except ImportError:
        raise CronsimMissingError(
            "cannot parse schedules; install the Python package cronsim"
        ) from None
    try:
        times = CronSim(fields, datetime.fromtimestamp(after // SECOND, zone))
    except CronSimError as error:
        raise ValueError(f"invalid schedule: bad {str(error).removeprefix('Bad ')}") from None
    for time in times:
        found = Ns(round(time.timestamp()) * SECOND)
        if found > after:  # a match in a repeated daylight saving hour may be in the past
            return found
    return None


def format_time(time: Ns, zone: tzinfo) -> str:
    """Format a CLOCK_REALTIME time to the minute, as a schedule in `zone` sees it."""
    local = datetime.fromtimestamp(time // SECOND, zone)
    return f"{local.date()} {local.hour:02}:{local.minute:02} {local.tzname()}"
