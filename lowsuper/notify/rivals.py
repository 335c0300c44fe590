"""Detect another program that was already listening on a daemon's readiness address.

A socket that starts listening after the daemon's start is attributed to the daemon, since it may
belong to a proxy or a service acting for it. An older socket is attributed to the daemon only if
lowsuper passed it, a process in the kill domain has it open, or it was created in the daemon's
cgroup. For an adopted daemon, any holder that is newer than the main process is accepted.

Without sock_diag(7), every listener is accepted.
"""

from __future__ import annotations

import _socket
import os
import stat
from errno import EACCES, EAFNOSUPPORT, EINVAL, ENOENT, EOPNOTSUPP, EPERM, EPROTONOSUPPORT
from time import monotonic_ns

from lowsuper.core.units import SECOND
from lowsuper.linux import procfs, sockdiag
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, Netlink
from lowsuper.notify.namespaces import current_directory, find_before, resolve

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from lowsuper.core.identity import Process
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.units import Ns
    from lowsuper.core.values import Readiness
    from lowsuper.linux.sockdiag import Bound
    from lowsuper.notify.namespaces import Vantage
    from lowsuper.notify.peers import Life
    from lowsuper.process.plan import SpawnPlan

TURN: Ns = SECOND // 500  # time spent scanning /proc per loop iteration
STRIDE = 64  # descriptors scanned between clock checks
MOST_NAMED = 8  # holders examined to find the oldest
_UNABLE = (EACCES, EAFNOSUPPORT, EINVAL, ENOENT, EOPNOTSUPP, EPERM, EPROTONOSUPPORT)
_EVERYWHERE = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # connect(2) maps these to loopback


class Rivals:
    """Finds unrelated processes that listen on the readiness address of one daemon run."""

    _life: Life
    _found = False

    def __init__(self, vantage: Vantage) -> None:
        """Create a detector that uses `view` until the daemon has started."""
        self.vantage = vantage
        self._before: frozenset[int] | None = None  # socket inodes; None if not known yet
        self._given: frozenset[int] = frozenset()
        self._search: Iterator[tuple[int, str]] | None = None
        self._holders: list[tuple[int, str]] = []
        self._known: tuple[frozenset[int], str, str] = (frozenset(), "", "")  # inodes, link, text

    def remember(self, list_bound: Callable[[], Iterable[Bound]]) -> None:
        """Record the sockets that are listening just before the daemon starts."""
        try:
            self._before = frozenset(bound.inode for bound in list_bound())
        except OSError:
            return  # the first probe takes the baseline instead

    def attend(self, life: Life, *, found: bool) -> None:
        """Set the daemon's run. `adopted` means that another master started it."""
        self._life, self._found = life, found

    def settle(self, vantage: Vantage, plan: SpawnPlan) -> None:
        """Record the running daemon's namespaces and the sockets that were passed to it."""
        self.vantage = vantage
        given = (os.fstat(source.fd) for source in plan.fds if source.fd >= 0)
        self._given = frozenset(each.st_ino for each in given if stat.S_ISSOCK(each.st_mode))

    # TCP.

    def list_tcp(self, host: str, port: int) -> tuple[Bound, ...]:
        """Return the listening sockets that could accept a connection to a local address."""
        where = _EVERYWHERE.get(host, host)
        return _ask(self.vantage, lambda netlink: sockdiag.find_tcp(netlink, where, port))

    def find_tcp(self, host: str, port: int) -> str | None:
        """Describe the unrelated process that listens on a port.

        Returns:
            The description, "" if there is no conflict, or None if the scan needs another call.

        Raises:
            OSError: Descriptors or memory ran out.
        """
        if self._before is not None and not self._before:
            return ""
        holder = self._judge(self.list_tcp(host, port))
        if not holder:
            return holder
        family = _socket.AF_INET6 if ":" in host else _socket.AF_INET
        sock = self.vantage.open_socket(family, _socket.SOCK_STREAM)
        try:
            return holder if sockdiag.is_local(sock, host) else ""
        finally:
            sock.close()

    # Unix sockets.

    def list_unix(self, path: str) -> tuple[Bound, ...]:
        """Return the sockets that are bound to a path or to an abstract `@NAME`."""
        if path.startswith("@"):
            name = b"\0" + os.fsencode(path[1:])
            return _ask(self.vantage, lambda netlink: sockdiag.find_unix(netlink, name, None))
        try:
            status = os.stat(path)
        except OSError:
            return ()
        file = status.st_dev, status.st_ino
        # An older listener cannot be in a network namespace created for the daemon.
        return _ask(None, lambda netlink: sockdiag.find_unix(netlink, b"", file))

    def find_unix(self, path: str) -> str | None:
        """Like `find_tcp`, for a Unix socket path or an abstract `@NAME`."""
        if self._before is not None and not self._before:
            return ""
        return self._judge(self.list_unix(path))

    # Identifying the owner of a socket.

    def _judge(self, bounds: tuple[Bound, ...]) -> str | None:
        inodes = frozenset(bound.inode for bound in bounds)
        if self._before is None:
            self._before = inodes
        if not inodes <= self._before or not inodes or inodes & self._given:
            return ""
        leaf = self._life.leaf
        if leaf is not None and any(bound.cgroup_id == leaf.id for bound in bounds):
            return ""
        known, place, words = self._known
        if known == inodes and _read_link(place) in map(_name, inodes):
            return words
        return self._look_through(bounds, inodes)

    def _look_through(self, bounds: tuple[Bound, ...], inodes: frozenset[int]) -> str | None:
        """Continue scanning /proc for the sockets' holders; return None if time runs out."""
        if self._search is None:
            self._search = search_holders(inodes, self._life.known_pid)
            self._holders = []
        end = monotonic_ns() + TURN
        for pid, place in self._search:
            if pid and self._is_own(pid):
                self._search = None
                return ""
            if pid:
                self._holders.append((pid, place))
            if monotonic_ns() > end:
                return None
        self._search = None
        return self._describe(bounds, inodes)

    def _is_own(self, pid: int) -> bool:
        life = self._life
        if pid == life.known_pid or (life.leaf is not None and life.leaf.holds(pid)):
            return True
        top = life.keeper_pid or life.known_pid
        return top > 1 and procfs.is_below(pid, top)

    def _describe(self, bounds: tuple[Bound, ...], inodes: frozenset[int]) -> str:
        holders = [
            (process.id.start, place, process)
            for pid, place in sorted(self._holders)[:MOST_NAMED]
            if (process := _look_at(pid)) is not None
        ]
        if not holders:
            uid = bounds[0].uid
            whose = "" if uid < 0 else f" with uid {uid}"
            return "" if self._found else f"an unknown process{whose}"
        start, place, oldest = min(holders, key=lambda each: each[0])
        if self._found:
            main = _look_at(self._life.known_pid)
            if main is None or main.id.start <= start:
                return ""
        comm = "".join(char if char.isprintable() else "?" for char in oldest.comm)
        words = f"pid {oldest.id.pid} ({comm})"
        self._known = inodes, place, words
        return words


def remember(rivals: Rivals, spec: DaemonSpec, ready: Readiness) -> None:
    """Record the listeners on a daemon's readiness address just before it starts."""
    target = ready.target
    if ready.kind == "unix" and not target.startswith("@"):
        path = find_before(spec, resolve(spec, current_directory(), target))
        rivals.remember(lambda: rivals.list_unix(path))
    elif "net" in spec.namespaces:
        rivals.remember(tuple)  # a new network namespace has no listeners
    elif spec.netns is not None:
        return  # the daemon has not entered the namespace yet
    elif ready.kind == "unix":
        rivals.remember(lambda: rivals.list_unix(target))
    else:
        addresses = split_target(target)
        rivals.remember(lambda: [each for where in addresses for each in rivals.list_tcp(*where)])


def _ask(vantage: Vantage | None, ask: Callable[[Netlink], tuple[Bound, ...]]) -> tuple[Bound, ...]:
    """Run a sock_diag(7) query in `view` or the master's namespace; () if unsupported."""
    kind = _socket.SOCK_RAW | _socket.SOCK_CLOEXEC
    try:
        if vantage is None:
            sock = _socket.socket(NETLINK, kind, SOCK_DIAG)
        else:
            sock = vantage.open_socket(NETLINK, kind, SOCK_DIAG)
        netlink = Netlink(sock)
        try:
            return ask(netlink)
        finally:
            netlink.close()
    except OSError as error:
        if error.errno not in _UNABLE:
            raise
        return ()


def split_target(target: str) -> tuple[tuple[str, int], ...]:
    """Return the addresses that HOST:PORT or //HOST:PORT/PATH stands for."""
    host, _, port = target.removeprefix("//").partition("/")[0].rpartition(":")
    hosts = ("127.0.0.1", "::1") if host == "localhost" else (host.strip("[]"),)
    return tuple((each, int(port)) for each in hosts)


def _look_at(pid: int) -> Process | None:
    opened = procfs.open_process(pid)
    if opened is None:
        return None
    os.close(opened[0])
    return opened[1]


def search_holders(inodes: Iterable[int], first: int) -> Iterator[tuple[int, str]]:
    """Yield (pid, /proc link) for each process that has one of the socket inodes open.

    The scan starts with the pid `first`. It periodically yields (0, "") so that the caller can
    pause.
    """
    names = frozenset(map(_name, inodes))
    looked = 0
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    for pid in (first, *(pid for pid in pids if pid != first)):
        try:
            fds = os.listdir(f"/proc/{pid}/fd")
        except OSError:
            continue  # the process has exited or is inaccessible
        for fd in fds:
            looked += 1
            if not looked % STRIDE:
                yield 0, ""
            place = f"/proc/{pid}/fd/{fd}"
            if _read_link(place) in names:
                yield pid, place
                break
        looked += 1


def _name(inode: int) -> str:
    return f"socket:[{inode}]"


def _read_link(place: str) -> str:
    try:
        return os.readlink(place)
    except OSError:
        return ""
