"""Converter for systemd `.timer` units and their calendar expressions."""

from __future__ import annotations

import re

from lowsuper.convert.form import ConvertError, Setting, describe

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lowsuper.convert.form import Daemon

_SHORT = {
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
_AT_START = ("OnBootSec", "OnStartupSec", "OnActiveSec")
_REPEATED = ("OnUnitActiveSec", "OnUnitInactiveSec")
_TIMES = ("OnCalendar", *_AT_START, *_REPEATED)
_JITTER = "RandomizedDelaySec"
_DONE = ("Unit", _JITTER)
_SAME = {"Persistent": "false", "WakeSystem": "false", "RemainAfterElapse": "true"}
"""Values that match lowsuper's behaviour and therefore need no comment."""
_REASONS = {
    "AccuracySec": "not needed; runs start at the exact scheduled time",
    "FixedRandomDelay": "not supported; jitter picks a new random delay for each run",
    "Persistent": "not supported; runs missed while lowsuper is stopped are skipped",
    "OnClockChange": "not supported; use lowsuper start NAME to trigger a run",
    "OnTimezoneChange": "not supported; use lowsuper start NAME to trigger a run",
}
_NOT_HERE = "no equivalent in lowsuper"
_CONTRADICT = ("pidfile", "ready", "watchdog", "health", "notify_access")


def apply(
    daemon: Daemon,
    lines: Sequence[tuple[str, str, str]],
    convert_time: Callable[[str], str],
) -> None:
    """Add the schedule of a timer unit to a daemon.

    Args:
        daemon: The converted service.
        lines: The section, key and value of each setting in the timer unit.
        convert_time: Converts a systemd time span to a duration, or to "" for `infinity`.
    """
    found: dict[str, list[str]] = {}
    for section, key, value in lines:
        if section == "Timer" and key in _TIMES:
            if not value:
                found.clear()
            found.setdefault(key, []).append(value)
        elif section != "Timer" or (key not in _DONE and _read_flag(value) != _SAME.get(key)):
            _note_other(daemon, section, key, value)
    has_time = _set_calendar(daemon, [*filter(None, found.get("OnCalendar", []))])
    has_time |= _set_pause(daemon, found, convert_time, has_time=has_time)
    at_start = [(key, value) for key in _AT_START for value in found.get(key, []) if value]
    for key, value in at_start:
        reason = "ignored because the daemon already has a schedule"
        if not found.get("OnCalendar"):
            reason = "the first run starts when lowsuper starts"
        daemon.note(key, value, reason)
    if has_time:
        jitter = convert_time({key: value for _, key, value in lines}.get(_JITTER) or "0")
        if jitter.strip("0.mushd"):
            daemon.set("jitter", jitter)
        _leave_out(daemon, _CONTRADICT)
    elif not at_start:
        daemon.set("start", "manual")


def _note_other(daemon: Daemon, section: str, key: str, value: str) -> None:
    """Add a comment for a timer unit setting that is not converted."""
    if section == "Timer":
        daemon.note(key, value, _REASONS.get(key, _NOT_HERE))
    elif key != "Description" and (key, value) != ("WantedBy", "timers.target"):
        daemon.note(key, value, "set this in the unit that starts lowsuper")


def _set_pause(
    daemon: Daemon,
    found: Mapping[str, list[str]],
    convert_time: Callable[[str], str],
    *,
    has_time: bool,
) -> bool:
    """Set `every` unless the daemon already has a schedule; return whether it was set."""
    is_set = False
    for key in _REPEATED:
        for value in filter(None, found.get(key, [])):
            time = convert_time(value)
            if has_time or is_set or not time:
                reason = (
                    "ignored because the daemon already has a schedule"
                    if time
                    else "infinite interval ignored"
                )
                daemon.note(key, value, reason)
                continue
            daemon.set("every", time)
            is_set = True
            if key == "OnUnitInactiveSec":
                daemon.note(key, value, "the interval is measured from one start to the next")
    return is_set


def _read_flag(value: str) -> str:
    """Normalize a systemd boolean to "true" or "false"; lowercase any other value."""
    word = value.lower()
    if word in ("yes", "y", "on", "1", "t"):
        return "true"
    return "false" if word in ("no", "n", "off", "0", "f") else word


def _leave_out(daemon: Daemon, keys: Sequence[str]) -> None:
    """Comment out the given settings, which apply only to long-running daemons."""
    for place, line in enumerate(daemon.lines):
        if isinstance(line, Setting) and line.key in keys:
            reason = "not applicable to a scheduled job"
            daemon.lines[place] = describe(line.key, line.value, reason)


def _set_calendar(daemon: Daemon, times: Sequence[str]) -> bool:
    """Add an `at` setting for each `OnCalendar` value; return whether any was added."""
    zones: list[str] = []
    has_time = False
    for text in times:
        try:
            fields, zone, left = convert_calendar(text)
        except ConvertError as error:
            daemon.note("OnCalendar", text, str(error))
            continue
        if has_time and zones != [zone]:
            daemon.note("OnCalendar", text, "a different time zone requires a separate daemon")
            continue
        if left:
            daemon.note("OnCalendar", text, left)
        daemon.set("at", fields)
        zones, has_time = [zone], True
    if zones and zones[0]:
        daemon.set("timezone", zones[0])
    return has_time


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
    if len(words) == 1 and words[0].lower() in _SHORT:
        return _SHORT[words[0].lower()], zone, ""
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
    left = "" if re.fullmatch("0+", second) else "seconds are ignored; runs start on the minute"
    days = _convert_days(day, weekdays, from_end=from_end)
    fields = (_convert("minute", minute), _convert("hour", hour), days[0])
    return " ".join((*fields, _convert("month", month), days[1])), zone, left


def _read_weekdays(text: str) -> list[str]:
    """Expand a list such as `Mon..Wed,Sat` to weekday names; return [] for all seven days."""
    found: set[int] = set()
    for term in filter(None, text.lower().split(",")):
        names = [name[:3] for name in re.split(r"\.\.|-", term)]
        if len(names) > 2 or any(name not in _DAYS for name in names):
            raise ConvertError("invalid systemd calendar expression")
        first, last = _DAYS.index(names[0]), _DAYS.index(names[-1])
        found |= {*range(first, last + 1)}
    return [name for place, name in enumerate(_DAYS) if place in found and len(found) < 7]


def _convert_days(day: str, weekdays: list[str], *, from_end: bool) -> tuple[str, str]:
    """Return the crontab day and weekday fields; unlike cron, systemd needs both to match."""
    plain = re.sub(r"\b0+(?=\d)", "", day)
    shown = "mon-fri" if weekdays == [*_DAYS[:5]] else ",".join(weekdays)
    week = _WEEKS.get(plain, "")
    if weekdays and week and from_end == (week == "L"):
        # The L suffix requires a weekday number, where Sunday is 0.
        names = [str((_DAYS.index(name) + 1) % 7) if from_end else name for name in weekdays]
        return "*", ",".join(name + week for name in names)
    if from_end and (plain != "1" or weekdays):
        raise ConvertError("counting from the end of the month is supported only for the last day")
    field = "L" if from_end else _convert("day", day)
    if weekdays and not field.startswith("*"):
        raise ConvertError("a schedule cannot require both a day of the month and a weekday")
    return field, shown or "*"


def _convert(name: str, text: str) -> str:
    """Convert a list of values, ranges and steps to one crontab(5) field."""
    if text == "*":
        return "*"
    least, most = _RANGES[name]
    terms: list[str] = []
    for term in text.split(","):
        match = _TERM.fullmatch(term)
        if match is None or not least <= int(match[1]) <= int(match[2] or most) <= most:
            raise ConvertError("invalid systemd calendar expression")
        first, last, step = int(match[1]), int(match[2] or most), int(match[3] or 0)
        span = "*" if (first, last) == (least, most) else f"{first}-{last}"
        terms.append(f"{span}/{step}" if step else span if match[2] else str(first))
    return ",".join(terms)
