"""Converter for systemd `.socket` units (socket activation)."""

from __future__ import annotations

import os
import re

from lowsuper.convert.model import ConvertError, Setting

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.convert.systemd_unit import Unit

_REASONS = {
    "ListenDatagram": "only stream sockets are supported",
    "ListenSequentialPacket": "only stream sockets are supported",
    "ListenFIFO": "only stream sockets are supported",
    "SocketUser": "the socket file is always owned by the daemon's user",
}


def apply(unit: Unit, *, is_enabled: bool) -> None:
    """Add a `listen` setting to the daemon for each stream socket of a socket unit.

    Args:
        unit: The socket unit.
        is_enabled: Whether the service starts by itself rather than on the first connection.
    """
    daemon, name = unit.daemon, unit.text("FileDescriptorName") or unit.expand("%n")
    addresses: list[str] = []
    for value in unit.values("ListenStream"):
        endpoint = unit.expand(value)
        if endpoint.startswith("vsock") or " " in endpoint:
            daemon.comment_on("ListenStream", endpoint, "unsupported address")
            continue
        if endpoint.isdecimal():
            daemon.comment_on("ListenStream", endpoint, "listening on IPv4 only")
        addresses.append(f":{endpoint}" if endpoint.isdecimal() else endpoint)
        daemon.set("listen", f"{addresses[-1]} {name}")
    if any(map(os.path.isabs, addresses)):
        _convert_mode(unit)
    if unit.flag("Accept"):
        daemon.location = daemon.config.location
        daemon.disabled_reason = "Accept: the daemon must accept connections itself"
    for key in ("BindToDevice", "IPAddressDeny"):
        if unit.raw(key):
            daemon.location = daemon.config.location
            daemon.disabled_reason = f"{key}: not supported; restrict the listen address instead"
    unit.report_unread(_REASONS)
    if addresses and not is_enabled:
        daemon.set("start", "on-demand")


def _convert_mode(unit: Unit) -> None:
    text = unit.raw("SocketMode") or "666"
    if not re.fullmatch("0*[0-7]{1,3}", text):
        raise ConvertError(f"SocketMode={text}: expected an octal mode")
    mode = int(text, 8)
    settings = {line.key: line.value for line in unit.daemon.lines if isinstance(line, Setting)}
    group = unit.text("SocketGroup") or "root"
    if group != settings.get("gid", settings.get("uid", "root")) and mode >> 3 & ~mode & 0o7:
        key = "SocketGroup" if unit.raw("SocketGroup") else "SocketMode"
        unit.report(key, "the socket belongs to the daemon's group, so group access is removed")
        mode &= 0o707 | mode << 3
    unit.daemon.config.set("chmod-socket", f"{mode:03o}")
