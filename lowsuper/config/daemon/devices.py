"""Parse the `mount:PATH` and `link:INTERFACE` dependencies."""

from __future__ import annotations

from collections.abc import Iterator

from lowsuper.core.spec.devices import LINK, MOUNT
from lowsuper.core.spec.model import is_dhcp_client
lazy from lowsuper.core.spec.model import DaemonSpec

_MAX_INTERFACE_LENGTH = 15


def parse_mount(word: str) -> str:
    """Return `mount:PATH` with a normalized path."""
    path = word.removeprefix(MOUNT)
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if not path.startswith("/") or ".." in parts:
        raise ValueError(f'invalid mount point in {word}; use an absolute path without ".."')
    return f"{MOUNT}/{'/'.join(parts)}"


def check_device(name: str) -> Iterator[tuple[str, str]]:
    """Yield the reason and advice if a device name is invalid."""
    subject = name.partition(":")[2]
    if name.startswith(MOUNT):
        if not subject.startswith("/"):
            yield f"invalid mount point in {name}", "use an absolute path, as in mount:/data"
    elif not 0 < len(subject) <= _MAX_INTERFACE_LENGTH or ":" in subject:
        advice = f"use 1 to {_MAX_INTERFACE_LENGTH} characters and no colon, as in link:eth0"
        yield f"invalid interface name in {name}", advice


def mark_devices(daemons: tuple[DaemonSpec, ...]) -> tuple[DaemonSpec, ...]:
    """Set the `devices` field. A daemon may be named like a device, and then takes precedence."""
    names = {each.name for each in daemons}

    def mark(daemon: DaemonSpec) -> DaemonSpec:
        others = dict.fromkeys((*daemon.requires, *daemon.wants, *daemon.after))
        devices = tuple(x for x in others if x.startswith((MOUNT, LINK)) and x not in names)
        if is_dhcp_client(daemon):  # it never depends on a daemon
            daemon = daemon.replace(requires=devices)
        return daemon.replace(devices=devices) if devices else daemon

    return tuple(map(mark, daemons))
