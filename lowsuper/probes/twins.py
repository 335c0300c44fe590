"""Detect that a probed address is served by another run, which has started at the same time.

Such a listener is newer than the daemon, like that of a container engine which opens the port for
it. The difference is that the other run probes the same port. Each run therefore announces its
ports in the names of abstract sockets, which vanish with it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
lazy import socket

from lowsuper.linux import proc, process_identity
from lowsuper.linux.holders import describe_process, link_target, read_link
from lowsuper.linux.native import move_high
from lowsuper.process.signals import list_descendants

_KEY_BYTES = 32  # the end of a socket's path; an abstract name has at most 107 bytes


class TwinRuns:
    """The other runs that probe the same ports or socket paths as this one."""

    def __init__(self) -> None:
        self._announced: dict[str, int] = {}  # the descriptor for each name

    def announce(self, key: str) -> None:
        """Let other runs know that this one probes a port or path. A failure is ignored."""
        name = f"{_prefix(key)}{os.getpid()}"
        if name in self._announced:
            return
        with suppress(OSError):
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
            try:
                sock.bind(f"\0{name}".encode())
                self._announced[name] = move_high(sock.detach())
            finally:
                sock.close()

    def describe_holder(self, key: str, inodes: Iterable[int]) -> str:
        """Describe a process of such a run that has one of these sockets open, or return ""."""
        links = set(map(link_target, inodes))
        for master in _list_masters(key):
            for pid in (master, *list_descendants(master)):
                with suppress(OSError):  # the process has exited or is inaccessible
                    if _has_open(pid, links):
                        holder = describe_process(pid, proc.stat(pid).comm)
                        return f"{holder} of another run"
        return ""


def list_lock_waiters() -> list[int]:
    """Return the processes that are blocked on a file lock; see proc_locks(5)."""
    rows = (line.split() for line in proc.read_optional("/proc/locks").splitlines())
    return [int(row[5]) for row in rows if row[1] == "->" and row[5].isdigit()]


def _prefix(key: str) -> str:
    return f"lowsuper/probes/{os.fsencode(key)[-_KEY_BYTES:].hex()}/"


def _list_masters(key: str) -> list[int]:
    """Return the masters that have announced a key. A nested run serves the enclosing one."""
    own = os.getpid()
    masters = []
    for line in proc.read_optional("/proc/self/net/unix").splitlines():
        _, found, number = line.partition(f" @{_prefix(key)}")
        if not (found and number.isascii() and number.isdigit()):
            continue
        pid = int(number)
        is_nested = process_identity.is_descendant(pid, own)
        if not (pid == own or is_nested or process_identity.is_descendant(own, pid)):
            masters.append(pid)
    return masters


def _has_open(pid: int, links: set[str]) -> bool:
    directory = f"/proc/{pid}/fd"
    return any(read_link(f"{directory}/{fd}") in links for fd in os.listdir(directory))
