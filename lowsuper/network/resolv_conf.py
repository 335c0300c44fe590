"""Maintains resolv.conf(5), even on a read-only root file system.

Name servers come from the configuration and from each interface's DHCP lease. Each source is saved
in a separate file, and these files are merged into resolv.conf.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from errno import EACCES, EDQUOT, ENOENT, ENOSPC, EROFS
from fcntl import LOCK_EX, flock

from lowsuper.core.spec.hook import Mount
from lowsuper.core.spec.machine import RUNTIME_DIR
from lowsuper.hooks.file_actions import perform_action
from lowsuper.linux.files import closing_fd
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.linux.primitives import _socket

PATH = "/etc/resolv.conf"
FALLBACK_PATH = "/run/resolv.conf"
SOURCES_DIR = f"{RUNTIME_DIR}/resolv"
"""Directory with one file per source of name servers, named after the interface or `CONFIGURED`."""

CONFIGURED = ":"  # no interface can have this name
MS_BIND = 0x1000


def update_name_servers(
    source: str, servers: Sequence[str], domain: str = "", order: Sequence[str] = ()
) -> str:
    """Save one source's name servers, rewrite resolv.conf and return its location for the log.

    Args:
        source: An interface name, or `CONFIGURED`.
        servers: Addresses; empty to withdraw them. If no source has any, resolv.conf is unchanged.
        domain: Space-separated search domains.
        order: Interfaces by descending priority.

    Raises:
        OSError: A file cannot be written.
    """
    os.makedirs(SOURCES_DIR, 0o755, exist_ok=True)
    fd = os.open(f"{SOURCES_DIR}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with closing_fd(fd):
        flock(fd, LOCK_EX)  # DHCP clients can run concurrently; other users cannot open the file
        _write(f"{SOURCES_DIR}/{source}", " ".join(servers) + f"\n{domain}\n")
        sources = sorted(os.listdir(SOURCES_DIR), key=lambda each: _rank(each, order))
        entries = list(map(_read, sources))
        servers = _join(names for names, _ in entries)
        domains = _join(names for _, names in entries)
        return write_servers(servers, " ".join(domains)) if servers else ""


def _rank(source: str, order: Sequence[str]) -> int:
    """Return a source's sort key: the configuration, then `order`, then the others by index."""
    if source == CONFIGURED:
        return -1
    try:
        index = _socket.if_nametoindex(source)
    except OSError:
        return 1 << 31  # the interface is gone, and its client did not withdraw the servers
    return order.index(source) if source in order else len(order) + index


def _read(source: str) -> tuple[list[str], list[str]]:
    """Return the name servers and search domains saved for a source."""
    with open(f"{SOURCES_DIR}/{source}", encoding="utf-8", errors="replace") as file:
        return file.readline().split(), file.readline().split()


def _join(lists: Iterable[Sequence[str]]) -> list[str]:
    """Concatenate lists, dropping duplicates."""
    return list(dict.fromkeys(word for words in lists for word in words))


def write_servers(servers: Sequence[str], domain: str = "") -> str:
    """Write resolv.conf and return its location for the log.

    If /etc/resolv.conf is not writable, write /run/resolv.conf instead and bind-mount it over
    /etc/resolv.conf if that exists.

    Raises:
        OSError: Writing or mounting failed.
    """
    text = "".join(f"nameserver {server}\n" for server in servers)
    if domain:
        text = f"search {domain}\n{text}"
    try:
        # The file may be a link into the directory of a resolver that does not run here.
        os.makedirs(os.path.dirname(canonical_path(PATH)), 0o755, exist_ok=True)
        _write(PATH, text)
    except OSError as error:
        if error.errno not in (EROFS, EACCES, ENOENT, ENOSPC, EDQUOT):
            raise
        _write(FALLBACK_PATH, text)
        if not os.path.exists(PATH):
            return f"{FALLBACK_PATH} ({PATH} does not exist)"
        perform_action(Mount("", FALLBACK_PATH, PATH, MS_BIND))
        return f"{FALLBACK_PATH} (bind-mounted on {PATH})"
    return PATH


def _write(path: str, text: str) -> None:
    with suppress(OSError), open(path, "rb") as current:
        if current.read() == text.encode():
            return  # a lookup during the rewrite would find no name server
    with open(path, "w", encoding="utf-8") as file:  # follows a symlink into /run
        file.write(text)
