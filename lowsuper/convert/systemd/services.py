"""Points out what a unit expects from the other services of a system that systemd has booted."""

from __future__ import annotations

import errno
import glob
import os
import socket
from collections.abc import Iterator
from contextlib import suppress

from lowsuper.convert.model import ConvertError
from lowsuper.convert.systemd.syntax import read_lines
from lowsuper.convert.systemd.unit import REQUIRING_KEYS, find_unit, search_path
lazy from lowsuper.convert.systemd.syntax import UnitSetting
lazy from lowsuper.convert.systemd.unit import Unit

SYSLOG_SOCKET = "/dev/log"
_BUS_UNITS = {"dbus.service", "dbus.socket"}
_NO_SYSLOG = (
    "nothing serves /dev/log, so the messages of a daemon that uses syslog(3) are lost; to get "
    "them in its log, add syslog-socket = /dev/log to [lowsuper] (a program that logs only to the "
    "journal must be set to use standard error or syslog)"
)
_DISCARDED = "log = null also discards the messages from syslog-socket; remove it to keep them"
_NEEDS_BUS = (
    "the daemon needs the system bus; where none runs, convert dbus.service too, and add "
    "requires = dbus unless the bus starts on demand"
)
_IS_BUS = (
    "remove any --systemd-activation from the command, or a call to a service that is not running "
    "waits for systemd until it times out"
)


def announce_needs(unit: Unit, kind: str) -> None:
    """Note the services that a system unit takes for granted."""
    if unit.is_user_unit:
        return
    unit.daemon.config.at(1, unit.path)
    is_bus = _BUS_UNITS.intersection((unit.name, *unit.related(("Alias",))))
    if is_bus:
        unit.daemon.announce(_IS_BUS, "D-Bus")
    elif kind == "dbus" or _BUS_UNITS.intersection(unit.related(REQUIRING_KEYS)):
        unit.daemon.announce(_NEEDS_BUS, "D-Bus")
    if not is_syslog_served():
        unit.daemon.config.announce(_NO_SYSLOG, "syslog")
        if unit.daemon.get("log") == "null":
            unit.assignments("StandardOutput")
            unit.daemon.announce(_DISCARDED, "StandardOutput")


def is_syslog_served() -> bool:
    """Return whether syslog(3) would reach a receiver. This sends nothing."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        return sock.connect_ex(SYSLOG_SOCKET) not in (errno.ENOENT, errno.ECONNREFUSED)


def list_members(unit: Unit) -> list[str]:
    """Return the template of the same name as a unit, and the services that are part of it."""
    template = unit.name.removesuffix(".service") + "@.service"
    members = []
    for name, settings in read_neighbors(unit, (".service",)):
        parents = (each.value.split() for each in settings if each.key == "PartOf")
        if name == template or any(unit.name in each for each in parents):
            members.append(name)
    return members


def read_neighbors(
    unit: Unit, suffixes: tuple[str, ...]
) -> Iterator[tuple[str, list[UnitSetting]]]:
    """Yield the name and the settings of each other valid unit in a unit's directories."""
    directory = os.path.dirname(unit.path)
    names: set[str] = set()
    for parent in search_path(directory):
        paths = glob.glob(f"{glob.escape(parent)}/*.*")
        names.update(os.path.basename(path) for path in paths if path.endswith(suffixes))
    for name in sorted(names - {unit.name}):
        with suppress(ConvertError):
            text, path = find_unit(directory, name, unit.read)
            if text:
                yield name, list(read_lines(text, path))
