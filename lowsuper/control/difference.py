"""What a reload would change, as who asks at the control socket is told. Pure.

The value of a variable is never told: it may be a password, and what is printed is kept in logs.
"""

from __future__ import annotations

from lowsuper.core.units import CAPABILITIES, format_duration, signal_name
from lowsuper.core.values import (
    CgroupSetting,
    Command,
    Credential,
    Endpoint,
    EnvChange,
    Keep,
    Listen,
    Output,
    Readiness,
    ResourceLimit,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.core.changes import Changes, Value

KEYS = {
    "user": "uid",
    "group": "gid",
    "kind": "type",
    "name": "instance",
    "credentials": "credential",
}
"""What is written for a field, where that is not its name."""

DURATIONS = frozenset(
    (
        *("max_throttle", "stop_timeout", "freq", "start_timeout", "watchdog", "log_max_age"),
        *("health_every", "health_grace", "min_uptime"),
        *("reload_mercy", "touch_settle", "backoff", "every", "jitter"),
    )
)
SIGNALS = frozenset(("stop_signal", "reload_signal"))
MODES = frozenset(("umask", "cgroup_mode", "control_mode", "socket_mode"))


def describe_changes(changes: Changes) -> dict[str, object]:
    """Return what differs between two configurations, as the protocol has it."""
    return {
        "added": list(changes.added),
        "removed": list(changes.removed),
        "changed": {name: [_key(each) for each in fields] for name, fields in changes.changed},
        "master": [_key(field) for field in changes.master],
        "values": [row for value in changes.values for row in _describe_value(value)],
    }


def _key(field: str) -> str:
    return KEYS.get(field, field)


def _describe_value(value: Value) -> Iterator[dict[str, object]]:
    """Yield a row for a field, or for each variable of an environment."""
    fields: dict[str, object] = {"daemon": value.daemon or None, "key": _key(value.field)}
    if value.field == "env":
        old, new = _by_name(value.old), _by_name(value.new)
        for name in dict.fromkeys((*old, *new)):
            if old.get(name) != new.get(name):
                yield {**fields, "variable": name, "old": None, "new": None}
        return
    yield {
        **fields,
        "old": format_value(value.field, value.old),
        "new": format_value(value.field, value.new),
    }


def _by_name(env: object) -> dict[str, list[EnvChange]]:
    """Return what an environment does to each variable."""
    found: dict[str, list[EnvChange]] = {}
    for each in env if isinstance(env, tuple) else ():
        found.setdefault(each.name, []).append(each)
    return found


def format_value(field: str, value: object) -> str | None:  # noqa: C901, PLR0911, PLR0912
    """Return a value much as one writes it; None: it is not set, or is no line of text.

    Args:
        field: of a daemon's specification, or of the master's.
        value: what it has.
    """
    match value:
        case () if field == "caps":
            return "none"
        case None | () | "":
            return None
        case (int(count), int(time)) if field == "max_restarts":
            return f"{count} in {format_duration(time)}"
        case bool():
            return "true" if value else "false"
        case str():
            return value
        case int() if field in DURATIONS:
            return format_duration(value)
        case int() if field in SIGNALS:
            return signal_name(value) or str(value)
        case int() if field in MODES:
            return f"{value:03o}"
        case int() if field == "caps":
            return CAPABILITIES[value] if value < len(CAPABILITIES) else str(value)
        case int():
            return str(value)
        case Command(text=text) | Endpoint(text=text):
            return text
        case Readiness(kind=kind, target=text):
            return f"{kind}:{text}" if text else kind
        case Output(kind=kind, path=path):
            return path or kind
        case Listen(endpoint=endpoint, name=name):
            return f"{endpoint.text} {name}".rstrip()
        case ResourceLimit(resource=name, soft=soft, hard=hard):
            return f"{name}={soft}:{hard}"
        case CgroupSetting(file=name, value=text):
            return f"{name}={text}"
        case Keep(source=source, target=target):
            return f"{source}:{target}"
        case EnvChange(name=name):
            return name
        case Credential(name=name, path=path):
            return f"{name}:{path}"
        case tuple() if type(value) is tuple:
            parts = [format_value(field, each) for each in value]
            return None if None in parts else ", ".join(map(str, parts))
        case _:
            return None
