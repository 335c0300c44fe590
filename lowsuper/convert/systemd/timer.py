"""Converter for systemd `.timer` units and their calendar expressions."""

from __future__ import annotations

import re
from collections.abc import Sequence

from lowsuper.convert.model import ConvertError
from lowsuper.convert.systemd.syntax import convert_time
lazy from lowsuper.convert.model import DaemonSection
lazy from lowsuper.convert.systemd.syntax import UnitSetting
lazy from lowsuper.convert.systemd.unit import Unit

_SHORTHANDS = {
    "minutely": "* * * * *",
    "hourly": "@hourly",
    "daily": "@daily",
    "weekly": "0 0 * * mon",
    "monthly": "@monthly",
    "quarterly": "0 0 1 1,4,7,10 *",
    "semiannually": "0 0 1 1,7 *",
    "yearly": "@yearly",
    "semi-annually": "0 0 1 1,7 *",
    "annually": "@yearly",
}
_DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_WEEKS = {"1..7": "#1", "8..14": "#2", "15..21": "#3", "22..28": "#4", "7/1": "L"}
"""Day-of-month ranges that select the nth or last weekday, and their cron suffixes."""
_TERM = re.compile(r"(\d+)(?:\.\.(\d+))?(?:/(\d+))?", re.ASCII)
_RANGES = {"minute": (0, 59), "hour": (0, 23), "day": (1, 31), "month": (1, 12)}
_STARTUP_KEYS = ("OnBootSec", "OnStartupSec", "OnActiveSec")
# Both become an interval that runs from one start to the next.
_INTERVAL_KEYS = ("OnUnitActiveSec", "OnUnitInactiveSec")
_SCHEDULE_KEYS = ("OnCalendar", *_STARTUP_KEYS, *_INTERVAL_KEYS)
_REASONS = {
    "Persistent": (
        "runs that fall due while lowsuper is stopped are skipped; "
        'to catch up, see "A daily job" in the guide "Monitoring"'
    )
}
_HAS_SCHEDULE = "ignored because the daemon already has a schedule"
_LONG_RUNNING_KEYS = ("pidfile", "ready", "watchdog", "health", "notify_access")


def apply(unit: Unit) -> None:
    """Add the schedule of a timer unit to its daemon."""
    daemon = unit.daemon
    schedules = _read_schedules(unit)
    jitter = convert_time(unit.raw("RandomizedDelaySec") or "0")
    unit.raw("AccuracySec")  # the exact time satisfies any accuracy
    unit.report_unread(_REASONS)
    has_calendar = _set_calendar(daemon, [each for each in schedules if each.key == "OnCalendar"])
    has_schedule = has_calendar
    runs_at_start = False
    for each in schedules:
        daemon.config.location = each.location
        if each.key in _INTERVAL_KEYS:
            has_schedule |= _set_interval(daemon, each, has_schedule=has_schedule)
        elif each.key in _STARTUP_KEYS:
            runs_at_start = True
            reason = _HAS_SCHEDULE if has_calendar else "the job first runs when lowsuper starts"
            daemon.comment_on(each.key, each.value, reason)
    if daemon.get("every") and not runs_at_start:
        daemon.comment_on(unit.name, None, "the job also runs when lowsuper starts")
    if has_schedule:
        if jitter not in ("", "0"):
            daemon.set("jitter", jitter)
        for line in daemon.find(*_LONG_RUNNING_KEYS):
            daemon.lines.remove(line)
            daemon.comment_on(line.key, line.value, "not applicable to a scheduled job")
    elif not runs_at_start:
        daemon.set("start", "manual")


def _read_schedules(unit: Unit) -> list[UnitSetting]:
    """Return the settings that start the job. An empty one resets them all."""
    assignments = {each for key in _SCHEDULE_KEYS for each in unit.assignments(key)}
    schedules: list[UnitSetting] = []
    for each in filter(assignments.__contains__, unit.settings):
        unit.daemon.config.location = each.location
        schedules.append(each.replace(value=unit.expand(each.value)))
        if not each.value:
            schedules.clear()
    return schedules


def _set_interval(daemon: DaemonSection, setting: UnitSetting, *, has_schedule: bool) -> bool:
    """Set `every` unless the daemon already has a schedule; return whether it was set."""
    key = setting.key
    value = setting.value
    time = convert_time(value)
    if has_schedule or not time:
        daemon.comment_on(key, value, _HAS_SCHEDULE if time else "infinite interval ignored")
        return False
    daemon.set("every", time)
    return True


def _set_calendar(daemon: DaemonSection, settings: Sequence[UnitSetting]) -> bool:
    """Add an `at` setting for each `OnCalendar` value; return whether any was added."""
    common_zone: str | None = None  # None until a schedule has been added
    for setting in settings:
        text, daemon.config.location = setting.value, setting.location
        try:
            fields, zone, warning = convert_calendar(text)
        except ConvertError as error:
            daemon.comment_on("OnCalendar", text, str(error))
            continue
        if common_zone not in (None, zone):
            daemon.comment_on("OnCalendar", text, "another time zone needs another daemon")
            continue
        if warning:
            daemon.comment_on("OnCalendar", text, warning)
        daemon.set("at", fields)
        common_zone = zone
    if common_zone:
        daemon.set("timezone", common_zone)
    return common_zone is not None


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
    is_on_minute = re.fullmatch("0+", second)
    warning = "" if is_on_minute else "seconds are ignored; the job starts on the minute"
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
        first = int(match[1])
        last = int(match[2] or maximum)
        step = int(match[3] or 0)
        span = "*" if (first, last) == (minimum, maximum) else f"{first}-{last}"
        terms.append(f"{span}/{step}" if step else span if match[2] else str(first))
    return ",".join(terms)
