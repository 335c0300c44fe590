"""Advises on the relations of a service to other units, which are converted separately.

Each dependency key of lowsuper also orders the starts, unlike those of systemd, and can only name a
daemon that starts with the master. The advice for two units must therefore consider both files.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Container, Sequence

from lowsuper.config.daemon.keys import sanitize_name
from lowsuper.convert import harm
from lowsuper.convert.systemd.unit import (
    DEPENDENCY_KEYS,
    ONLY_IN_SYSTEMD,
    REQUIRING_KEYS,
    find_aliases,
    unescape_name,
)
from lowsuper.core.base.record import Record
lazy from lowsuper.convert.systemd.unit import Unit

_MAX_OTHERS = 50  # each is converted in full, and one template can stand for any number of them
_DAEMON_UNITS = (".service", ".socket")
_EQUIVALENTS = {
    **dict.fromkeys(DEPENDENCY_KEYS, "wants"),
    **dict.fromkeys(REQUIRING_KEYS, "requires"),
    "After": "after",
}
_HOST_UNIT = re.compile(
    r"(network(-online|-pre)?|nss-(user-)?lookup|(local|remote)-fs(-pre)?|time-(sync|set)|syslog"
    r"|basic|sysinit|default|multi-user|graphical|sockets|timers|paths|swap|cryptsetup|rpcbind"
    r"|getty(-pre)?|shutdown|umount|final|rescue|emergency)\.target"
    r"|(systemd-[\w-]+|auditd|r?syslog|dbus|networking|NetworkManager)\.(service|socket)"
)
"""Matches the units that belong to the boot and shutdown of the host; see systemd.special(7)."""


class _Service(Record):
    """A service with its socket and timer units, which together become one daemon."""

    daemon: str
    names: frozenset[str]  # of those units, with their aliases
    relations: frozenset[tuple[str, str]] = frozenset()  # a key, and a unit that it lists
    start: str = ""  # "on-demand", "manual", "scheduled", or "" if it starts with the master


def report(units: Sequence[Unit], convert: Callable[[str], Sequence[Unit]]) -> None:
    """Report each relation of a converted service and its companions as a loss, with advice.

    `convert` returns the units of the daemon to which a name belongs, or none if that is unknown.
    """
    service = _describe(units)
    others: dict[str, _Service] = {}

    def find_other(name: str) -> _Service:
        if name not in others:
            found = convert(name) if len(others) < _MAX_OTHERS else ()
            unknown = _Service(sanitize_name(name.rpartition(".")[0]), frozenset((name,)))
            others[name] = _describe(found, name) if found else unknown
        return others[name]

    for name in _list_others(service, (*_EQUIVALENTS, "Before")):
        find_other(name)  # before a long chain of orders uses up the limit
    for unit in units:
        for key, name in unit.relations():
            if name not in unit.companions and not _HOST_UNIT.fullmatch(name):
                unit.daemon.comment_on(key, name, _advise(service, key, name, find_other))
                if key in REQUIRING_KEYS and name.endswith(".mount"):
                    unit.daemon.comment_on(key, name, harm.MOUNT_NOT_REQUIRED)


def _describe(units: Sequence[Unit], *names: str) -> _Service:
    service = units[0]
    daemon = service.daemon
    aliases = find_aliases(os.path.dirname(service.path), service.name)
    return _Service(
        daemon.name,
        frozenset((*names, *service.companions, *aliases)),
        frozenset(each for unit in units for each in unit.relations()),
        "scheduled" if daemon.is_scheduled else daemon.get("start"),
    )


def _list_others(service: _Service, keys: Container[str]) -> list[str]:
    """Return the units in these keys that can become other daemons."""
    names = {name for key, name in service.relations if key in keys} - service.names
    return sorted(x for x in names if x.endswith(_DAEMON_UNITS) and not _HOST_UNIT.fullmatch(x))


def _advise(service: _Service, key: str, name: str, find_other: Callable[[str], _Service]) -> str:
    """Return how to express a relation to another unit."""
    stem, _, kind = name.rpartition(".")
    equivalent = _EQUIVALENTS.get(key)
    if kind == "mount" and equivalent:
        return f"ignored; add {equivalent} = mount:/{unescape_name(stem).lstrip('/')}"
    if not name.endswith(_DAEMON_UNITS):
        return ONLY_IN_SYSTEMD
    if key == "PartOf":
        return "ignored; to stop and restart daemons together, give them the same groups key"
    if key == "Conflicts":
        return "ignored; do not run both"
    other = find_other(name)
    if equivalent:
        line = f"add {equivalent} = {other.daemon}"
        obstacle = _find_obstacle(service, equivalent, other)
        if not obstacle and (link := _find_reverse_order(service, other, find_other)):
            obstacle = f"{other.daemon} starts after {link}, which starts after {service.daemon}"
    else:
        line = f"give it after = {service.daemon}"
        obstacle = _find_obstacle(other, "after", service)
    advice = "convert that unit too"
    if key not in REQUIRING_KEYS:
        advice = "if you use that unit, convert it too"
    return f"{advice}, but add no key for this: {obstacle}" if obstacle else f"{advice}, and {line}"


def _find_obstacle(dependent: _Service, key: str, target: _Service) -> str:
    """Return why a daemon cannot name another in one of lowsuper's keys, or ""."""
    if refusal := _explain_refusal(dependent, key, target):
        return refusal
    reverse_keys = {_EQUIVALENTS[each] for each, _ in _list_waits(target, dependent)}
    is_mutual = any(not _explain_refusal(target, each, dependent) for each in reverse_keys)
    if is_mutual and _rank(dependent, target) <= _rank(target, dependent):
        return "only one of two daemons can wait for the other"
    return ""


def _find_reverse_order(
    dependent: _Service, target: _Service, find_other: Callable[[str], _Service]
) -> str:
    """Return a third daemon through which a dependency without an order starts later, or ""."""
    if _is_ordered_after(dependent, target):
        return ""
    seen = {dependent.daemon, target.daemon}
    pending = [target]
    while pending:
        later = pending.pop()
        for earlier in map(find_other, _list_others(later, ("After",))):
            if earlier.daemon in seen or _explain_refusal(later, "after", earlier):
                continue
            if _is_ordered_after(earlier, dependent):
                return earlier.daemon
            seen.add(earlier.daemon)
            pending.append(earlier)
    return ""


def _is_ordered_after(later: _Service, earlier: _Service) -> bool:
    if _explain_refusal(later, "after", earlier):
        return False
    return any(key == "After" for key, _ in _list_waits(later, earlier))


def _explain_refusal(dependent: _Service, key: str, target: _Service) -> str:
    """Return why `lowsuper check` would refuse a dependency even without a cycle, or ""."""
    if target.start == "on-demand":
        return f"the sockets of {target.daemon} are open before any daemon starts"
    if target.start == "scheduled":
        return f"{target.daemon} runs only on its schedule"
    if target.start == "manual" and key != "after" and dependent.start != "manual":
        return f"{target.daemon} has start = manual"
    return ""


def _list_waits(dependent: _Service, target: _Service) -> set[tuple[str, str]]:
    """Return the relations for which one daemon would wait for another, with Before as After."""
    own = (each for each in dependent.relations if each[1] in target.names)
    reverse = (each for each in target.relations if each[1] in dependent.names)
    return {
        *((key, name) for key, name in own if key in _EQUIVALENTS),
        *(("After", name) for key, name in reverse if key == "Before"),
    }


def _rank(dependent: _Service, target: _Service) -> tuple[bool, ...]:
    """Return the claim of a daemon to be the one of two that waits. On a tie, neither does."""
    waits = _list_waits(dependent, target)
    keys = {key for key, _ in waits}
    return (
        # A socket can be open long before its service starts, so that order says less.
        any(key == "After" and name.endswith(".service") for key, name in waits),
        "After" in keys,
        "Requires" in keys,
        not keys.isdisjoint(REQUIRING_KEYS),
    )
