"""Converter for systemd `.socket` units (socket activation)."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.convert.model import DaemonSection

_REASONS = {
    "ListenDatagram": "only stream sockets are supported",
    "ListenSequentialPacket": "only stream sockets are supported",
    "ListenFIFO": "only stream sockets are supported",
    "Accept": "not supported; the daemon must accept connections on the listening socket itself",
    "SocketMode": "use chmod-socket, which applies to all sockets in the configuration",
    "SocketUser": "the socket file is always owned by the daemon's user",
}
_HANDLED_KEYS = ("ListenStream", "FileDescriptorName", "Description", "Service")


def apply(
    daemon: DaemonSection, lines: Sequence[tuple[str, str, str]], *, is_enabled: bool
) -> None:
    """Add a `listen` setting to a daemon for each stream socket of a socket unit.

    Args:
        daemon: The converted service.
        lines: The section, key and value of each setting in the socket unit.
        is_enabled: Whether the service starts at boot rather than on the first connection.
    """
    names = [value for _, key, value in lines if key == "FileDescriptorName"]
    endpoints = [value for _, key, value in lines if key == "ListenStream" and value]
    for endpoint in endpoints:
        if endpoint.startswith("vsock:"):
            daemon.comment_on("ListenStream", endpoint, "vsock addresses are not supported")
            continue
        address = f":{endpoint}" if endpoint.isdecimal() else endpoint
        daemon.set("listen", " ".join((address, *names[-1:])))
    for section, key, value in lines:
        is_default = value.lower() in ("no", "false", "off", "0")
        if section == "Socket" and key not in _HANDLED_KEYS and not is_default:
            daemon.comment_on(key, value, _REASONS.get(key, "no equivalent in lowsuper"))
    if not is_enabled and any(getattr(line, "key", "") == "listen" for line in daemon.lines):
        daemon.set("start", "on-demand")
