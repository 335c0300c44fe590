"""Devices: the mounts and network links that daemons depend on, as `mount:PATH` and `link:NAME`."""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.core.base.record import Record
lazy from lowsuper.core.spec.model import DaemonSpec

MOUNT = "mount:"
LINK = "link:"
PENDING = "pending"
UNKNOWN = "unknown"


class DeviceStatus(Record):
    """The state of a device; see MOUNTS AND LINKS in lowsuper-startup(5)."""

    state: str
    detail: str = ""
    is_available: bool = False  # satisfies `requires`
    identity: str = ""  # changes when the device is replaced

    @property
    def text(self) -> str:
        """The state and its explanation."""
        return f"{self.state}: {self.detail}" if self.detail else self.state


def list_devices(daemons: Iterable[DaemonSpec]) -> list[str]:
    """Return the devices that these daemons depend on, without duplicates."""
    return list(dict.fromkeys(name for each in daemons for name in each.devices))


def is_within(path: str, directory: str) -> bool:
    """Return whether a path is the directory or lies below it."""
    return f"{path}/".startswith(directory.rstrip("/") + "/")
