"""Select and format the mounts and links of a status response."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from os.path import normpath

from lowsuper.client import ClientError
from lowsuper.client.daemon import as_status
from lowsuper.commands import screen
lazy from lowsuper.client import Client
lazy from lowsuper.control.responses import Device, StatusResponse
lazy from lowsuper.core.base.wildcards import matches

PREFIXES = ("mount:", "link:")


def may_name_device(names: Sequence[str]) -> bool:
    """Return whether an argument has the form of a device name."""
    return any(name.startswith(PREFIXES) for name in names)


def _matches(pattern: str, name: str) -> bool:
    return matches(pattern, name)


def request_status(master: Client, names: Sequence[str]) -> StatusResponse:
    """Return a status response with the named daemons (default: all) and all devices.

    Raises:
        ClientError: The request failed, or a name matches neither a daemon nor a device.
    """
    if not may_name_device(names):
        return as_status(master.request("status", names=names or None))
    response = as_status(master.request("status"))
    patterns = _select_daemon_names(response, names)
    if not patterns:
        return {**response, "daemons": []}
    return as_status(master.request("status", names=patterns))


def split_names(master: Client, names: Sequence[str]) -> tuple[Sequence[str], list[str]]:
    """Return the arguments that name daemons and those that name devices. See `request_status`."""
    if not may_name_device(names):
        return names, []
    patterns = _select_daemon_names(as_status(master.request("status")), names)
    return patterns, [name for name in names if name not in patterns]


def _select_daemon_names(response: StatusResponse, names: Sequence[str]) -> list[str]:
    patterns = []
    for name in names:
        is_daemon = any(_matches(name, each["name"]) for each in response["daemons"])
        if is_daemon or not name.startswith(PREFIXES):
            patterns.append(name)
        elif not select_devices(response, [name]):
            known = ", ".join(each["name"] for each in response.get("devices", ())) or "no devices"
            message = f"unknown device {name}; the active configuration uses {known}"
            raise ClientError("unknown-name", message)
    return patterns


def find_unavailable(master: Client, names: Sequence[str]) -> list[Device]:
    """Return the named devices that do not satisfy `requires`."""
    devices = select_devices(request_status(master, names), names) if names else []
    return [each for each in devices if not each["available"]]


def select_devices(response: StatusResponse, names: Sequence[str]) -> list[Device]:
    """Return the devices that match names or patterns. A daemon's name takes precedence."""
    if not may_name_device(names):
        return []
    daemons = {each["name"] for each in response["daemons"]}
    patterns = [normpath(x) for x in names if x.startswith(PREFIXES) and x not in daemons]
    return [
        each
        for each in response.get("devices", ())
        if any(_matches(pattern, normpath(each["name"])) for pattern in patterns)
    ]


def is_faulty(device: Device) -> bool:
    """Return whether `lowsuper why` should report a device."""
    return device["state"] not in ("mounted", "up")


def format_devices(devices: Iterable[Device]) -> str:
    """Return one line per device."""
    return "".join(f"{screen.escape(_format_device(each))}\n" for each in devices)


def _format_device(device: Device) -> str:
    line = f"{device['name']}: {device['state']}"
    if device["detail"]:
        line += f" ({device['detail']})"
    if device["required_by"] and not device["available"]:
        line += f"; required by {', '.join(device['required_by'])}"
    return line
