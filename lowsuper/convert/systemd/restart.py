"""Converts the restart policy, start limit and timeouts of a systemd service."""

from __future__ import annotations

import os
import re

from lowsuper.convert.model import ConvertError
from lowsuper.convert.systemd.syntax import convert_time
from lowsuper.core.base.signals import signal_numbers
lazy from lowsuper.convert.systemd.unit import Unit

_POLICIES = {
    **dict.fromkeys(("no", "on-success"), "never"),
    **dict.fromkeys(("on-failure", "on-abnormal", "on-abort", "on-watchdog"), "on-failure"),
    "always": "always",
}
_LSB_CODES = "SUCCESS FAILURE INVALIDARGUMENT NOTIMPLEMENTED NOPERMISSION NOTINSTALLED"
_EXIT_NAMES = (*_LSB_CODES.split(), "NOTCONFIGURED", "NOTRUNNING")
_MIN_RESTART_DELAY = "10ms"
_START_KEYS = ("ExecCondition", "ExecStartPre", "ExecStart")
_NO_TIMEOUT = "365d"
_CLEAN_SIGNALS = ("SIGHUP", "SIGINT", "SIGPIPE", "SIGTERM")
ANY_CODE = "0-255"
"""The success codes of a command with the `-` prefix."""


def apply(unit: Unit, kind: str, success: list[str], stop_steps: int) -> None:
    """Convert the settings, which depend on the daemon's commands, sockets and schedule.

    `stop_steps` is the number of commands that share `stop_timeout`; systemd limits each of them.
    """
    daemon = unit.daemon
    if kind not in ("oneshot", "forking") or daemon.get("pidfile"):
        success = [*success, *_CLEAN_SIGNALS]
    if success:
        daemon.set("success_codes", " ".join(dict.fromkeys(success)))
    policy = unit.choice("Restart", "no", _POLICIES)
    if daemon.get("listen") and not daemon.get("type") and not daemon.is_scheduled:
        _convert_activation(unit, policy)
    else:
        _convert_policy(unit, policy, ignores_failure=ANY_CODE in success)
    _convert_start_timeout(unit, kind)
    stop = read_timeout(unit, "TimeoutStopSec", "90s")
    if unit.choice("SendSIGKILL", "true", ("true", "false")) == "false":
        stop = ""
        unit.report("SendSIGKILL", "a stop waits until all processes have exited")
    daemon.set("stop_timeout", convert_time(stop, stop_steps) if stop else _NO_TIMEOUT)


def read_statuses(unit: Unit, key: str) -> list[str]:
    """Return a list of exit codes and signal names."""
    statuses: list[str] = []
    for word in unit.words(key):
        value = _EXIT_NAMES.index(word) if word in _EXIT_NAMES else getattr(os, f"EX_{word}", word)
        if (code := str(value)).isdecimal():
            statuses.append(code)
        elif (name := word.removeprefix("SIG")) in signal_numbers():
            statuses.append(f"SIG{name}")
        else:
            unit.daemon.comment_on(key, word, "unknown exit status")
    return statuses


def _convert_activation(unit: Unit, policy: str) -> None:
    """Set the policy of a service that the next connection starts again, however it ended."""
    unit.raw("RestartPreventExitStatus")
    if policy == "always":
        _set_restart(unit, "always")
    elif unit.daemon.get("start"):
        _set_restart(unit, "on-failure")  # an on-demand daemon also starts again after a success
    else:
        # Without a start limit, which systemd would not reach while there are no clients.
        unit.daemon.set("backoff", _read_delay(unit, "1s"))
        _read_start_limit(unit)


def _convert_policy(unit: Unit, policy: str, *, ignores_failure: bool) -> None:
    restart = _POLICIES[policy]
    if policy in ("on-success", "on-abort", "on-watchdog"):
        unit.report("Restart", f"using {restart}, the closest equivalent")
    elif policy == "always" and unit.daemon.is_scheduled:
        unit.report("Restart", "a scheduled job is not restarted after a successful run")
    # A failure of `pre_start` must still cause a restart.
    if ignores_failure and restart == "on-failure" and not unit.daemon.get("pre_start"):
        restart = "never"
    elif ignores_failure and restart == "on-failure":
        unit.report("Restart", "also applies if a signal kills the command with the prefix -")
    _set_restart(unit, restart)
    final = read_statuses(unit, "RestartPreventExitStatus")
    if policy in ("on-abnormal", "on-abort", "on-watchdog"):
        final.append("1-255")
    if final and restart != "never":
        unit.daemon.set("no_restart_codes", " ".join(final))


def _set_restart(unit: Unit, restart: str) -> None:
    unit.daemon.set("restart", restart)
    delay = _read_delay(unit, "100ms")
    limit = _read_start_limit(unit)
    if restart == "never":
        return
    unit.daemon.set("backoff", delay)
    if limit:
        unit.daemon.set("max_restarts", limit)
        if unit.raw("StartLimitBurst") == "1":
            unit.report("StartLimitBurst", "allows one restart")


def _read_delay(unit: Unit, default: str) -> str:
    delay = convert_time(unit.raw("RestartSec") or default) or _NO_TIMEOUT
    return _MIN_RESTART_DELAY if delay == "0" else delay


def _read_start_limit(unit: Unit) -> str:
    """Return the value of `max_restarts`, or "" if there is no limit.

    systemd gives up if N runs fit into the interval. lowsuper does not count the first start, so it
    reaches the same rate with N - 1 restarts in a proportionally shorter interval.
    """
    interval = unit.raw("StartLimitIntervalSec") or "10s"
    text = unit.raw("StartLimitBurst") or "5"
    if not re.fullmatch("[0-9]{1,10}", text):
        raise ConvertError(f"StartLimitBurst={text}: expected a number")
    if not (starts := int(text)):
        return ""
    restarts = max(1, starts - 1)
    window = convert_time(interval, restarts, starts) or _NO_TIMEOUT
    return "" if window == "0" else f"{restarts}/{window}"


def read_timeout(unit: Unit, key: str, default: str) -> str:
    """Return a timeout, or "" if it is disabled (`infinity` or 0)."""
    time = convert_time(unit.raw(key) or default)
    return "" if time == "0" else time


def _convert_start_timeout(unit: Unit, kind: str) -> None:
    daemon = unit.daemon
    timeout = read_timeout(unit, "TimeoutStartSec", "infinity" if kind == "oneshot" else "90s")
    commands = max(len(daemon.find(key)) for key in ("pre_start", "reload_command"))
    limits_commands = commands and timeout != "90s"
    start_commands = [each for key in _START_KEYS for each in unit.values(key)]
    is_shared = len(start_commands) > 2 and bool(timeout)  # the last one has its own limit
    unit.assignments("TimeoutStartSec")
    if daemon.is_scheduled and kind not in ("oneshot", "forking"):
        # `start_timeout` would limit the whole run.
        if limits_commands:
            unit.report("TimeoutStartSec", "the commands before the job are limited to 90 seconds")
    elif daemon.get("pidfile") or (timeout and kind.startswith(("oneshot", "forking", "notify"))):
        daemon.set("start_timeout", timeout or _NO_TIMEOUT)
    elif limits_commands:
        # systemd limits each command, and lowsuper their sum.
        daemon.set("start_timeout", convert_time(timeout, commands) if timeout else _NO_TIMEOUT)
        is_shared = False
    if is_shared:
        unit.report("TimeoutStartSec", "limits all commands before the main one together")
