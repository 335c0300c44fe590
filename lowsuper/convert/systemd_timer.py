"""Converter for systemd `.timer` units and their calendar expressions."""

from __future__ import annotations

import re

from lowsuper.convert.model import ConvertError, Setting, setting_comment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lowsuper.convert.model import DaemonSection

_SHORTHANDS = {
    "minutely": "* * * * *",
    "hourly": "@hourly",
    "daily": "@daily",
    "weekly": "0 0 * * mon",
    "monthly": "@monthly",
    "quarterly": "0 0 1 1,4,7,10 *",
    "semiannually": "0 0 1 1,7 *",
    "yearly": "@yearly",
    "annually": "@yearly",
}
_DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_WEEKS = {"1..7": "#1", "8..14": "#2", "15..21": "#3", "22..28": "#4", "7/1": "L"}
"""Day-of-month ranges that select the nth or last weekday, and their cron suffixes."""
_TERM = re.compile(r"(\d+)(?:\.\.(\d+))?(?:/(\d+))?", re.ASCII)
_RANGES = {"minute": (0, 59), "hour": (0, 23), "day": (1, 31), "month": (1, 12)}
_STARTUP_KEYS = ("OnBootSec", "OnStartupSec", "OnActiveSec")
_INTERVAL_KEYS = ("OnUnitActiveSec", "OnUnitInactiveSec")
_SCHEDULE_KEYS = ("OnCalendar", *_STARTUP_KEYS, *_INTERVAL_KEYS)
_JITTER = "RandomizedDelaySec"
_HANDLED_KEYS = ("Unit", _JITTER)
_DEFAULT_VALUES = {"Persistent": "false", "WakeSystem": "false", "RemainAfterElapse": "true"}
"""Values that match lowsuper's behaviour and therefore need no comment."""
_REASONS = {
    "AccuracySec": "not needed; runs start at the exact scheduled time",
    "FixedRandomDelay": "not supported; jitter picks a new random delay for each run",
    "Persistent": "not supported; runs missed while lowsuper is stopped are skipped",
    "OnClockChange": "not supported; use lowsuper start NAME to trigger a run",
    "OnTimezoneChange": "not supported; use lowsuper start NAME to trigger a run",
}
_NO_EQUIVALENT = "no equivalent in lowsuper"
_LONG_RUNNING_KEYS = ("pidfile", "ready", "watchdog", "health", "notify_access")


def apply(
    daemon: DaemonSection,
    lines: Sequence[tuple[str, str, str]],
    convert_time: Callable[[str], str],
) -> None:
    """Add the schedule of a timer unit to a daemon.

    Args:
        daemon: The converted service.
        lines: The section, key and value of each setting in the timer unit.
        convert_time: Converts a systemd time span to a duration, or to "" for `infinity`.
    """
    schedules: dict[str, list[str]] = {}
    for section, key, value in lines:
        if section == "Timer" and key in _SCHEDULE_KEYS:
            if not value:
                schedules.clear()
            schedules.setdefault(key, []).append(value)
        elif section != "Timer" or (
            key not in _HANDLED_KEYS and _normalize_boolean(value) != _DEFAULT_VALUES.get(key)
        ):
            _comment_on_unsupported(daemon, section, key, value)
    has_schedule = _set_calendar(daemon, [*filter(None, schedules.get("OnCalendar", []))])
    has_schedule |= _set_interval(daemon, schedules, convert_time, has_schedule=has_schedule)
    at_start = [(key, value) for key in _STARTUP_KEYS for value in schedules.get(key, []) if value]
    for key, value in at_start:
        reason = "ignored because the daemon already has a schedule"
        if not schedules.get("OnCalendar"):
            reason = "the first run starts when lowsuper starts"
        daemon.comment_on(key, value, reason)
    if has_schedule:
        jitter = convert_time({key: value for _, key, value in lines}.get(_JITTER) or "0")
        if jitter.strip("0.mushd"):
            daemon.set("jitter", jitter)
        _comment_out(daemon, _LONG_RUNNING_KEYS)
    elif not at_start:
        daemon.set("start", "manual")


def _comment_on_unsupported(daemon: DaemonSection, section: str, key: str, value: str) -> None:
    """Add a comment for a timer unit setting that is not converted."""
    if section == "Timer":
        daemon.comment_on(key, value, _REASONS.get(key, _NO_EQUIVALENT))
    elif key != "Description" and (key, value) != ("WantedBy", "timers.target"):
        daemon.comment_on(key, value, "set this in the unit that starts lowsuper")


def _set_interval(
    daemon: DaemonSection,
    schedules: Mapping[str, list[str]],
    convert_time: Callable[[str], str],
    *,
    has_schedule: bool,
) -> bool:
    """Set `every` unless the daemon already has a schedule; return whether it was set."""
    is_set = False
    for key in _INTERVAL_KEYS:
        for value in filter(None, schedules.get(key, [])):
            time = convert_time(value)
            if has_schedule or is_set or not time:
                reason = (
                    "ignored because the daemon already has a schedule"
                    if time
                    else "infinite interval ignored"
                )
                daemon.comment_on(key, value, reason)
                continue
            daemon.set("every", time)
            is_set = True
            if key == "OnUnitInactiveSec":
                daemon.comment_on(key, value, "the interval is measured from one start to the next")
    return is_set


def _normalize_boolean(value: str) -> str:
    """Normalize a systemd boolean to "true" or "false"; lowercase any other value."""
    word = value.lower()
    if word in ("yes", "y", "on", "1", "t"):
        return "true"
    return "false" if word in ("no", "n", "off", "0", "f") else word


def _comment_out(daemon: DaemonSection, keys: Sequence[str]) -> None:
    """Comment out the given settings, which apply only to long-running daemons."""
    for index, line in enumerate(daemon.lines):
        if isinstance(line, Setting) and line.key in keys:
            reason = "not applicable to a scheduled job"
            daemon.lines[index] = setting_comment(line.key, line.value, reason)


def _set_calendar(daemon: DaemonSection, expressions: Sequence[str]) -> bool:
    """Add an `at` setting for each `OnCalendar` value; return whether any was added."""
    zones: list[str] = []
    has_schedule = False
    for text in expressions:
        try:
            fields, zone, warning = convert_calendar(text)
        except ConvertError as error:
            daemon.comment_on("OnCalendar", text, str(error))
            continue
        if has_schedule and zones != [zone]:
            daemon.comment_on(
                "OnCalendar", text, "a different time zone requires a separate daemon"
            )
            continue
        if warning:
            daemon.comment_on("OnCalendar", text, warning)
        daemon.set("at", fields)
        zones, has_schedule = [zone], True
    if zones and zones[0]:
        daemon.set("timezone", zones[0])
    return has_schedule


def convert_calendar(text: str) -> tuple[str, str, str]:
    """Convert a systemd calendar expression to the five fields of crontab(5).

    Returns:
        The fields, the time zone or "", and a warning about lost precision or "".

    Raises:
        ConvertError: The expression is invalid or has no crontab equivalent.
    """
    words = text.replace(", ", " ").split()
    zone = ""
    if len(words) > 1 and words[-1][0].isalpha() and words[-1][:3].lower() not in _DAYS:
        zone = words.pop()
    if len(words) == 1 and words[0].lower() in _SHORTHANDS:
        return _SHORTHANDS[words[0].lower()], zone, ""
    weekdays = _read_weekdays(words.pop(0)) if words and words[0][0].isalpha() else []
    date = words.pop(0) if words and re.search("[-~]", words[0]) else "*-*-*"
    time = words.pop(0) if words and ":" in words[0] else "0:0"
    if words:
        raise ConvertError("invalid systemd calendar expression")
    hour, minute, second = (*time.split(":"), "0")[:3]
    from_end = "~" in date
    *rest, month, day = ["*", "*", *re.split("[-~]", date)]
    if rest[-1] != "*":
        raise ConvertError("schedules with a year are not supported")
    warning = "" if re.fullmatch("0+", second) else "seconds are ignored; runs start on the minute"
    days = _convert_days(day, weekdays, from_end=from_end)
    fields = (_convert_field("minute", minute), _convert_field("hour", hour), days[0])
    return " ".join((*fields, _convert_field("month", month), days[1])), zone, warning


def _read_weekdays(text: str) -> list[str]:
    """Expand a list such as `Mon..Wed,Sat` to weekday names; return [] for all seven days."""
    selected: set[int] = set()
    for term in filter(None, text.lower().split(",")):
        names = [name[:3] for name in re.split(r"\.\.|-", term)]
        if len(names) > 2 or any(name not in _DAYS for name in names):
            raise ConvertError("invalid systemd calendar expression")
        first, last = _DAYS.index(names[0]), _DAYS.index(names[-1])
        selected |= {*range(first, last + 1)}
    return [name for index, name in enumerate(_DAYS) if index in selected and len(selected) < 7]


def _convert_days(day: str, weekdays: list[str], *, from_end: bool) -> tuple[str, str]:
    """Return the crontab day and weekday fields; unlike cron, systemd needs both to match."""
    plain = re.sub(r"\b0+(?=\d)", "", day)
    weekday_field = "mon-fri" if weekdays == [*_DAYS[:5]] else ",".join(weekdays)
    week = _WEEKS.get(plain, "")
    if weekdays and week and from_end == (week == "L"):
        # The L suffix requires a weekday number, where Sunday is 0.
        names = [str((_DAYS.index(name) + 1) % 7) if from_end else name for name in weekdays]
        return "*", ",".join(name + week for name in names)
    if from_end and (plain != "1" or weekdays):
        raise ConvertError("counting from the end of the month is supported only for the last day")
    field = "L" if from_end else _convert_field("day", day)
    if weekdays and not field.startswith("*"):
        raise ConvertError("a schedule cannot require both a day of the month and a weekday")
    return field, weekday_field or "*"


def _convert_field(name: str, text: str) -> str:
    """Convert a list of values, ranges and steps to one crontab(5) field."""
    if text == "*":
        return "*"
    minimum, maximum = _RANGES[name]
    terms: list[str] = []
    for term in text.split(","):
        match = _TERM.fullmatch(term)
        if match is None or not minimum <= int(match[1]) <= int(match[2] or maximum) <= maximum:
            raise ConvertError("invalid systemd calendar expression")
        first, last, step = int(match[1]), int(match[2] or maximum), int(match[3] or 0)
        span = "*" if (first, last) == (minimum, maximum) else f"{first}-{last}"
        terms.append(f"{span}/{step}" if step else span if match[2] else str(first))
    return ",".join(terms)
