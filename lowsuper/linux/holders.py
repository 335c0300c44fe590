"""Find the processes that have a socket open."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress

from lowsuper.linux import proc, sockdiag
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, NetlinkClient
from lowsuper.linux.primitives import _socket

STRIDE = 64  # descriptors scanned between clock checks
MAX_NAMED = 5
TCP_LISTEN = b"0A"  # see proc_pid_net(5)
UNIX_ACCEPTS = b"00010000"


def describe_process(pid: int, comm: str) -> str:
    """Return "pid PID (NAME)", without unprintable characters."""
    return f"pid {pid} ({''.join(char if char.isprintable() else '?' for char in comm)})"


def describe_processes(pids: Sequence[int]) -> str:
    """Name the first few processes. Their arguments are left out, since they can hold secrets."""
    names = []
    for pid in pids[:MAX_NAMED]:
        with suppress(OSError):
            names.append(describe_process(pid, proc.status(pid)["Name"]))
    more = f" and {len(pids) - MAX_NAMED} more" if len(pids) > MAX_NAMED else ""
    return ", ".join(names) + more if names else ""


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


def list_links(pid: int) -> Iterator[str]:
    """Yield the targets of the descriptors of a process."""
    with suppress(OSError):
        for fd in os.listdir(f"/proc/{pid}/fd"):
            yield read_link(f"/proc/{pid}/fd/{fd}")


def list_tcp_listeners(pid: int) -> Iterator[tuple[str, bool]]:
    """Yield the link target of each TCP listener in a process's network namespace.

    Each comes with a flag that is set if it listens on all addresses.
    """
    for table in ("tcp", "tcp6"):
        with suppress(OSError), open(f"/proc/{pid}/net/{table}", "rb") as file:
            file.readline()
            for fields in map(bytes.split, file):
                if fields[3] != TCP_LISTEN:
                    break  # the connections follow, of which there can be very many
                yield link_target(int(fields[9])), not int(fields[1].partition(b":")[0], 16)


def list_listeners(pid: int) -> set[str]:
    """Return the link targets of the TCP and Unix listeners in a process's network namespace."""
    listeners = {link for link, _ in list_tcp_listeners(pid)}
    with suppress(OSError), open(f"/proc/{pid}/net/unix", "rb") as file:
        for fields in map(bytes.split, file):
            if fields[3:4] == [UNIX_ACCEPTS] and len(fields) > 6:  # a path can contain newlines
                listeners.add(f"socket:[{os.fsdecode(fields[6])}]")
    return listeners


def link_target(inode: int) -> str:
    """Return the target of a /proc/PID/fd link to a socket."""
    return f"socket:[{inode}]"


def read_link(link: str) -> str:
    """Return the target of a link, or "" if it cannot be read."""
    try:
        return os.readlink(link)
    except OSError:
        return ""
