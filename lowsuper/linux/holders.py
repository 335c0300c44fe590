"""Find the processes that have a socket open."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress

from lowsuper.linux import proc, sockdiag
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, NetlinkClient
from lowsuper.linux.primitives import _socket

STRIDE = 64  # descriptors scanned between clock checks


def describe_process(pid: int, comm: str) -> str:
    """Return "pid PID (NAME)", without unprintable characters."""
    return f"pid {pid} ({''.join(char if char.isprintable() else '?' for char in comm)})"


def describe_tcp_holder(host: str, port: int) -> str:
    """Describe a process whose listening socket prevents a bind, or return "" if unknown."""
    with suppress(OSError):
        netlink = NetlinkClient(_socket.socket(NETLINK, _socket.SOCK_RAW, SOCK_DIAG))
        with closing(netlink):
            if host in ("", "0.0.0.0", "::"):  # compared, not bound
                families = _socket.AF_INET, _socket.AF_INET6
                found = [
                    each for af in families for *_, each in sockdiag.list_bound(netlink, af, port)
                ]
            else:
                found = list(sockdiag.find_tcp(netlink, host, port))
        for pid, _ in search_holders((each.inode for each in found), os.getpid()) if found else ():
            if pid:
                return describe_process(pid, proc.stat(pid).comm)
    return ""


def search_holders(inodes: Iterable[int], first: int) -> Iterator[tuple[int, str]]:
    """Yield (pid, /proc link) for each process that has one of the socket inodes open.

    The scan starts with the pid `first`. It periodically yields (0, "") so that the caller can
    pause.
    """
    names = frozenset(map(link_target, inodes))
    scanned = 0
    pids = proc.list_pids()
    for pid in (first, *(pid for pid in pids if pid != first)):
        try:
            fds = os.listdir(f"/proc/{pid}/fd")
        except OSError:
            continue  # the process has exited or is inaccessible
        for fd in fds:
            scanned += 1
            if not scanned % STRIDE:
                yield 0, ""
            link = f"/proc/{pid}/fd/{fd}"
            if read_link(link) in names:
                yield pid, link
                break
        scanned += 1


def link_target(inode: int) -> str:
    """Return the target of a /proc/PID/fd link to a socket."""
    return f"socket:[{inode}]"


def read_link(link: str) -> str:
    """Return the target of a link, or "" if it cannot be read."""
    try:
        return os.readlink(link)
    except OSError:
        return ""
