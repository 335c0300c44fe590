"""Selects and converts the `.socket` and `.timer` units that start a service.

Packages ship such units disabled, so a file next to the service does not show that systemd uses it.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from lowsuper.convert.systemd import socket as systemd_socket
from lowsuper.convert.systemd import timer as systemd_timer
from lowsuper.convert.systemd.unit import DEPENDENCY_KEYS, Unit, find_enabled, find_unit

_SUFFIXES = (".socket", ".timer")


def triggered_service(trigger: Unit) -> str:
    """Return the name of the service that a socket or timer unit starts."""
    stem, _, kind = trigger.name.rpartition(".")
    if kind == "timer":
        return trigger.text("Unit") or f"{stem}.service"
    if service := trigger.text("Service"):
        return service
    if trigger.flag("Accept"):
        return f"{stem}@.service"
    return f"{stem}.service"


class Triggers:
    """The socket and timer units of a service that are enabled, required or named by the user."""

    def __init__(
        self, service: Unit, directory: str, named: Unit | None, read: Callable[[str], str]
    ) -> None:
        """Find the units in `directory`, and mention the ones that are not converted."""
        self._service = service
        self._units = [named] if named else []
        self._has_unused_timer = False
        enabled = find_enabled(directory)
        if enabled is None:
            self._is_enabled = bool(service.related(("WantedBy", "RequiredBy")))
        else:
            self._is_enabled = service.name in enabled
        active = {*service.related(DEPENDENCY_KEYS), *service.words("Sockets"), *(enabled or ())}
        stem = service.name.removesuffix(".service").removesuffix("@")
        candidates = {*active, *service.related(("Also",)), *(stem + each for each in _SUFFIXES)}
        for name in sorted(candidates - {each.name for each in self._units}):
            text, path = find_unit(directory, name, read) if _is_trigger(name) else ("", "")
            if not text:
                continue
            unit = Unit(service.daemon, name, text, path, read)
            if triggered_service(unit) != service.name:
                continue
            if name in active:
                self._units.append(unit)
            else:
                self._mention(unit, is_known=enabled is not None)
        service.companions.update(each.name for each in self._units)
        for unit in self._units:
            unit.companions = service.companions
        self.timers = [each for each in self._units if each.name.endswith(".timer")]
        self.sockets = [each for each in self._units if each not in self.timers]

    def _mention(self, unit: Unit, *, is_known: bool) -> None:
        self._has_unused_timer |= unit.name.endswith(".timer")
        advice = "to include it, convert that file"
        if is_known:
            unit.daemon.note(f"not converted because it is disabled; {advice}", unit.name)
        else:
            unit.daemon.config.at(1, unit.path)
            unit.daemon.comment_on(unit.name, None, f"not converted, but may be enabled; {advice}")

    def apply(self) -> None:
        """Add the schedule and the sockets to the service's daemon."""
        daemon = self._service.daemon
        for timer in self.timers[:1]:
            systemd_timer.apply(timer)
            if self._is_enabled and daemon.get("at"):
                reason = "the job runs only on its schedule, not also at startup"
                daemon.comment_on(timer.name, None, reason)
        for timer in self.timers[1:]:
            daemon.config.at(1, timer.path)
            daemon.comment_on(timer.name, None, "only one timer is converted")
        systemd_socket.apply(self.sockets)
        if daemon.get("listen") and (
            daemon.get("type") or (daemon.get("pidfile") and not self._is_enabled)
        ):
            self._service.report("Type", "the daemon starts with lowsuper, not on a connection")
        if self._is_enabled or self.timers or daemon.get("pidfile"):
            return
        if daemon.get("listen") and not daemon.get("type"):
            daemon.set("start", "on-demand")
        elif self._has_unused_timer:
            daemon.note(f"Without its timer, this job runs only on lowsuper start {daemon.name}.")
            daemon.set("start", "manual")


def _is_trigger(name: str) -> bool:
    return name.endswith(_SUFFIXES) and name == os.path.basename(name)
