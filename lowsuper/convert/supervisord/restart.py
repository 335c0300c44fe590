"""The restart policy of a supervisord program."""

from __future__ import annotations

from lowsuper.convert.supervisord.file import BOOLEANS
lazy from lowsuper.convert.model import DaemonSection
lazy from lowsuper.convert.supervisord.file import Section

_DEFAULT_RETRIES = 3
_MAX_RETRIES = 10
"""A `startretries` value above this limit is treated as unlimited."""
_STABLE_UPTIME = 3
"""Uptime in seconds after which lowsuper restarts a daemon without a delay."""
_MAX_RESTARTS = 1000
"""The highest count that `max_restarts` accepts."""


def convert_restart(daemon: DaemonSection, section: Section) -> None:
    """Convert `autorestart`, `exitcodes`, `startsecs` and `startretries`."""
    startsecs = max(0, section.number("startsecs", 1))
    if startsecs:
        daemon.set("min_uptime", f"{startsecs}s")
    retries = max(0, section.number("startretries", _DEFAULT_RETRIES))
    policy = section.choice("autorestart", "unexpected", BOOLEANS | {"unexpected": "unexpected"})
    codes = section.text("exitcodes", "0").strip()
    if policy == "unexpected" and codes:
        daemon.set("restart", "on-failure")
        if "0" not in codes.replace(",", " ").split():
            section.report("exitcodes", "exit code 0 always counts as success")
    if policy != "true" and codes not in ("", "0"):
        daemon.set("success_codes", codes)
    if policy == "false":
        daemon.set("restart", "never")
    elif not startsecs or retries <= _MAX_RETRIES:
        _convert_retries(daemon, retries, startsecs)
    if startsecs:
        _report_retries(daemon, section, retries, startsecs)


def _report_retries(daemon: DaemonSection, section: Section, retries: int, startsecs: int) -> None:
    """Report the settings with which an exit within `startsecs` is retried differently."""
    if daemon.get("restart") == "never":
        if retries:
            section.report("autorestart", "an exit within startsecs is not retried either")
        return
    if daemon.get("success_codes") and retries:
        section.report("exitcodes", "an exit with such a status within startsecs is not retried")
    if retries > _MAX_RETRIES:
        section.report("startretries", f"above {_MAX_RETRIES}, a start is retried indefinitely")
    elif startsecs > 1:
        section.report("startsecs", "a start that fails after half of it is retried indefinitely")


def _convert_retries(daemon: DaemonSection, retries: int, startsecs: int) -> None:
    """Convert `startretries` to a restart limit that only frequent early exits can reach.

    supervisord waits 1, 2, 3, ... seconds after an exit within `startsecs`, and otherwise restarts
    immediately. The converted daemon has a delay of at most one second, and one retry for each
    second that supervisord would wait. It resets its count after a run that lasts `startsecs`, so
    the interval is too short to reach the limit if every second run does.
    """
    daemon.set("max_throttle", "1s")
    if startsecs:
        count = _count_restarts(retries)
        stable_cycle = startsecs if startsecs >= _STABLE_UPTIME else startsecs + 1
        early_exits = count // 2  # each is followed by a delay of one second
        interval = early_exits + (count - early_exits) * stable_cycle
        daemon.set("max_restarts", f"{count}/{interval}s")


def _count_restarts(retries: int) -> int:
    """Return how many delays of one second last as long as those of supervisord together."""
    return max(1, retries * (retries + 1) // 2)


def advise_on_fatal(daemon: DaemonSection, section: Section) -> str:
    """Return the settings that stop the master where supervisord would enter the state FATAL.

    The interval of `_convert_retries` spares a program that exits by design, and therefore misses
    one that fails late in `startsecs`. This one holds a series of such runs with their delays.
    """
    goal = "to stop lowsuper in place of the listener for FATAL"
    if daemon.get("restart") == "never":
        return f"{goal}, add on_give_up = exit, which applies to any failure of this program"
    startsecs = max(0, section.number("startsecs", 1))
    retries = max(0, section.number("startretries", _DEFAULT_RETRIES))
    count = min(_count_restarts(retries), _MAX_RESTARTS)
    limit = f"max_restarts = {count}/{count * (startsecs + 1) + 1}s"
    if not daemon.get("max_throttle"):
        return f"{goal}, add on_give_up = exit, max_throttle = 1s and {limit}"
    if not daemon.get("max_restarts"):
        return f"{goal}, add on_give_up = exit and {limit}"
    return (
        f"{goal}, add on_give_up = exit, and change the daemon's limit to {limit}; the present "
        "one retries a program indefinitely if it takes over half of startsecs to fail"
    )
