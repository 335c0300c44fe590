"""Format the mounts and links of a status response."""

from __future__ import annotations

from lowsuper.ctl import screen

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any


def is_faulty(device: dict[str, Any]) -> bool:
    """Return whether `lowsuper why` should report a device."""
    return device["state"] not in ("mounted", "up")


def format_devices(devices: Iterable[dict[str, Any]]) -> str:
    """Return one line per device."""
    return "".join(f"{screen.escape(_format_device(each))}\n" for each in devices)


def _format_device(device: dict[str, Any]) -> str:
    line = f"{device['name']}: {device['state']}"
    if device["detail"]:
        line += f" ({device['detail']})"
    if device["required_by"] and not device["available"]:
        line += f"; required by {', '.join(device['required_by'])}"
    return line
