"""Converter for systemd `.socket` units (socket activation)."""

from __future__ import annotations

import grp
import os
import re
from collections.abc import Sequence
from functools import reduce
from operator import and_

from lowsuper.convert.model import ConvertError, find_user, user_name
from lowsuper.convert.quoting import mkdirs_hook
from lowsuper.convert.systemd.syntax import BOOLEANS
lazy from lowsuper.convert.systemd.unit import Unit

_REASONS = {
    "ListenDatagram": (
        "only stream sockets are supported, so the program must bind this one; for a port below "
        "1024, a daemon that is not root needs caps = net_bind_service"
    ),
    "ListenSequentialPacket": "only stream sockets are supported",
    "ListenFIFO": "only stream sockets are supported",
}


def apply(units: Sequence[Unit]) -> None:
    """Add a `listen` setting to the daemon for each stream socket of its socket units."""
    modes: list[int] = []
    for unit in units:
        if any(map(os.path.isabs, _convert_addresses(unit))):
            modes.append(_convert_mode(unit))
            if len({*modes}) > 1:
                unit.report("SocketMode", "all sockets get only their common permissions")
        if unit.flag("Accept"):
            unit.daemon.disable("Accept", "the daemon must accept connections itself")
        for key in ("BindToDevice", "IPAddressDeny"):
            if unit.raw(key):
                unit.daemon.disable(key, "not supported; restrict the listen address instead")
        unit.report_unread(_REASONS)
    if modes:
        units[0].daemon.config.note("This mode would also apply to a stats socket.")
        units[0].daemon.config.set("chmod-socket", f"{reduce(and_, modes):03o}")


def _convert_addresses(unit: Unit) -> list[str]:
    """Set `listen`. A socket for all IPv6 addresses also accepts IPv4, as it does in systemd."""
    daemon = unit.daemon
    name = unit.text("FileDescriptorName") or unit.name
    any_host = "[::]" if os.path.exists("/proc/net/if_inet6") else ""
    addresses = [unit.expand(value) for value in unit.values("ListenStream")]
    addresses = [f"{any_host}:{each}" if each.isdecimal() else each for each in addresses]
    only = unit.raw("BindIPv6Only")
    if only == "ipv6-only" or BOOLEANS.get(only.lower()) == "true":
        for port in [each.removeprefix("[::]:") for each in addresses if each.startswith("[::]:")]:
            if f"0.0.0.0:{port}" in addresses:
                addresses.remove(f"0.0.0.0:{port}")
                reason = (
                    "one socket accepts both IPv4 and IPv6 connections, and clients hang if the "
                    "program ignores such a socket; then remove all listen keys, and any start key"
                )
                unit.report("BindIPv6Only", reason)
            else:
                daemon.disable("BindIPv6Only", "not supported; listen on a specific IPv6 address")
    directory_mode = unit.raw("DirectoryMode") or "0755"
    unit.assignments("ListenStream")
    for address in addresses:
        if address.startswith("vsock") or " " in address:
            daemon.comment_on("ListenStream", address, "unsupported address")
            continue
        daemon.set("listen", f"{address} {name}")
        if address.startswith("/") and os.path.dirname(address) not in ("/", "/run", "/var/run"):
            daemon.config.set("hook-as-root", mkdirs_hook(os.path.dirname(address), directory_mode))
    return addresses


def _find_group(group: str, user: str) -> str:
    """Return the ID of a group, by default the user's primary group, or its name if unknown."""
    if not group:
        return str(entry.pw_gid) if (entry := find_user(user)) else user
    try:
        return str(grp.getgrnam(group).gr_gid)
    except KeyError, ValueError:
        return group


def _convert_mode(unit: Unit) -> int:
    text = unit.raw("SocketMode") or "666"
    if not re.fullmatch("0*[0-7]{1,3}", text):
        raise ConvertError(f"SocketMode={text}: expected an octal mode")
    mode = int(text, 8)
    daemon = unit.daemon
    user = daemon.get("uid") or "root"
    if (owner := user_name(unit.text("SocketUser")) or "root") != user and mode >> 6 & ~mode & 0o6:
        key = "SocketUser" if unit.raw("SocketUser") else "SocketMode"
        unit.report(key, f"the socket file is owned by the daemon's user instead of {owner}")
    group = _find_group(unit.text("SocketGroup"), owner)
    if group != _find_group(daemon.get("gid"), user) and mode >> 3 & ~mode & 0o7:
        key = "SocketGroup" if unit.raw("SocketGroup") else "SocketMode"
        unit.report(key, "the socket belongs to the daemon's group, so group access is removed")
        mode &= 0o707 | mode << 3
    return mode
