"""Keep the /etc/resolv.conf of a jail or of the members of private networks up to date.

A bind mount of the host's file would become stale, because that file is usually replaced by a
rename. They have a separate file instead, which is rewritten in place.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from lowsuper.core.spec.publish import NAME_SERVER
from lowsuper.linux.inotify import FileWatcher
lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.linux.loop import EventLoop

HOST_FILE = "/etc/resolv.conf"
UPSTREAM_FILE = "/run/systemd/resolve/resolv.conf"
"""Lists the servers behind the local stub resolver of systemd-resolved."""
_STUB_SERVER = "127.0.0.53"


def resolv_conf(jail: JailSpec) -> bytes:
    """Return the resolver configuration for a jail, or raise OSError."""
    if not jail.net and jail.netns is None:
        return _read(HOST_FILE)
    return private_resolv_conf(has_pasta=bool(jail.published))


def private_resolv_conf(*, has_pasta: bool) -> bytes:
    """Return the resolver configuration for another network namespace, or raise OSError."""
    text = _read(HOST_FILE)
    servers = _list_servers(text)
    is_all_local = bool(servers) and not _list_servers(_remove_local_servers(text))
    if has_pasta and forwarded_server():
        text = f"nameserver {NAME_SERVER}\n".encode() + text
    elif _STUB_SERVER in servers or is_all_local:
        text = _read(UPSTREAM_FILE) or text
    return _remove_local_servers(text)


def _remove_local_servers(text: bytes) -> bytes:
    return b"".join(line for line in text.splitlines(keepends=True) if not _is_local_server(line))


def forwarded_server() -> bytes:
    """Return the first IPv4 name server, to which pasta forwards, if it is on loopback."""
    for line in _read(HOST_FILE).splitlines():
        match line.split():
            case [b"nameserver", address, *_] if b":" not in address:
                return address if _is_local_server(line) else b""
    return b""


def list_unreachable_servers() -> list[str]:
    """Return a warning if the host has name servers, but none can be reached through pasta."""
    servers = _list_servers(_read(HOST_FILE))
    inside = _list_servers(private_resolv_conf(has_pasta=True))
    # A link-local address is valid only on an interface of the host.
    if not servers or any(not each.lower().startswith("fe80:") for each in inside):
        return []
    reason = f"daemons in a private network can reach no name server ({', '.join(servers)})"
    return [f"{reason}; add one with an IPv4 or a global IPv6 address to {HOST_FILE}"]


def _list_servers(text: bytes) -> list[str]:
    lines = (line.split() for line in text.decode(errors="replace").splitlines())
    return [words[1] for words in lines if len(words) > 1 and words[0] == "nameserver"]


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return b""


def _is_local_server(line: bytes) -> bool:
    match line.split():
        case [b"nameserver", address, *_]:
            return address.startswith(b"127.") or address == b"::1"
        case _:
            return False


class ResolverFile:
    """A resolv.conf that follows the host's until `close` is called."""

    def __init__(
        self,
        loop: EventLoop,
        build: Callable[[], bytes],
        fd: int,
        log_line: Callable[[str], None],
        on_change: Callable[[], None],
    ) -> None:
        """Fill the file that the borrowed descriptor `fd` refers to with the result of `build`."""
        self._build = build
        self._fd = fd
        self._log_line = log_line
        self._watcher = FileWatcher(loop)
        self._size = 0
        self._on_change = on_change
        self._paths: list[str] = []  # that are watched
        self._update()

    def _watch(self) -> None:
        """Watch the host's files. systemd-resolved may start later than the master."""
        paths = [HOST_FILE]
        if os.path.exists(UPSTREAM_FILE):
            paths.append(UPSTREAM_FILE)
        if len(paths) > len(self._paths):
            self._paths = paths
            for problem in self._watcher.replace([(path, self._update) for path in paths]):
                self._log_line(problem)

    def _update(self) -> None:
        self._watch()
        try:
            text = self._build()
            # Truncating first would show an empty file to a concurrent reader.
            os.pwrite(self._fd, text.ljust(self._size, b"\n"), 0)
            os.ftruncate(self._fd, len(text))
            self._size = len(text)
            self._on_change()
        except OSError as error:
            self._log_line(f"cannot update the private copy of {HOST_FILE}: {error.strerror}")

    def prepare_close(self) -> None:
        """Stop following the host's file because the jail is about to exit."""
        self._watcher.prepare_close()

    def close(self) -> None:
        """Release the watches on the host's file."""
        self._watcher.close()
