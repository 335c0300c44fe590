"""Finds the daemon settings that only restate a default of lowsuper."""

from __future__ import annotations

from contextlib import suppress

from lowsuper.config.daemon.keys import NAMES
from lowsuper.config.daemon.restart import parse_backoff, parse_max_restarts
lazy from lowsuper.convert.model import DaemonSection, Setting

_FIXED = {
    **dict.fromkeys(("control", "daemonize", "notifypid", "ns_pid", "no_new_privs"), "false"),
    **dict.fromkeys(("freq", "health_every"), "10s"),
    "health_fails": "3",
    "log_backups": "5",
    "stdin": "false",
}


def list_redundant(daemon: DaemonSection) -> list[Setting]:
    """Return the settings that can be omitted."""
    policy = "on-failure" if daemon.get("start") == "on-demand" else "always"
    dependent = {
        "restart": "never" if daemon.is_scheduled else policy,
        "stop_timeout": daemon.config.get("reload-mercy") or "8s",
        "health_grace": daemon.get("health_every") or "10s",
        "notify_access": "main" if daemon.get("ready") == "notify" else "",
        "chdir": "/" if daemon.get("root") else "",
    }
    defaults = _FIXED | dependent
    if daemon.get("image"):
        defaults["stop_group"] = "false"
    else:
        defaults |= {"stopsignal": "TERM", "seccomp": "off"}
    redundant = []
    for key, default in defaults.items():
        match daemon.find(key):
            # A copied line can depend on options that the converter has not interpreted.
            case [line] if default and not (line.raw and key in dependent):
                try:
                    if NAMES[key].parse(line.value) == NAMES[key].parse(default):
                        redundant.append(line)
                except ValueError:
                    continue  # reported as a refusal
    with suppress(ValueError):  # unset, or reported as a refusal
        limit, window = parse_max_restarts(daemon.get("max_restarts"))
        if limit * parse_backoff(daemon.get("backoff"))[0] >= window:  # it can never be reached
            redundant += daemon.find("max_restarts")
    return redundant
