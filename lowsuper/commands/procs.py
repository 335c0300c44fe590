"""Read the memory usage and process trees of daemons from cgroups and /proc.

The results are for display only, so pid reuse is harmless: no process is ever signaled.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

from lowsuper.linux import proc
lazy from lowsuper.client import Daemon

_PAGE = os.sysconf("SC_PAGE_SIZE")
_READ = os.O_RDONLY | os.O_CLOEXEC
_BYTES = 65536
_LEAF_DEPTH = 3  # the directories that identify a leaf: the instance, the kind and the run


def read_head(path: str, dir_fd: int | None = None) -> bytes:
    """Return the first 64 KiB of a file, or b"" if it cannot be read."""
    try:
        fd = os.open(path, _READ, dir_fd=dir_fd)
    except OSError:
        return b""
    try:
        return os.read(fd, _BYTES)
    except OSError:
        return b""
    finally:
        os.close(fd)


def _read_all(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""


class JailView:
    """The local pids of the processes in a jail, whose master reports its own pids and paths."""

    def __init__(self, outer_pid: int) -> None:
        """Read the processes below the jail's outer process. With 0, none are visible."""
        self.pids = map_jail_pids(outer_pid) if outer_pid else {}
        self._members: dict[tuple[str, ...], list[int]] | None = None

    def list_members(self, leaf: str) -> list[int]:
        """Return the processes in or below a leaf, wherever the jail has mounted the cgroups."""
        if self._members is None:
            self._members = {}
            for pid in self.pids.values():
                names = tuple(_read_cgroup(pid).split("/"))
                for end in range(_LEAF_DEPTH, len(names) + 1):
                    self._members.setdefault(names[end - _LEAF_DEPTH : end], []).append(pid)
        return self._members.get(tuple(leaf.split("/")[-_LEAF_DEPTH:]), [])


def _read_cgroup(pid: int) -> str:
    return os.fsdecode(read_head(f"/proc/{pid}/cgroup")).rpartition("0::")[2].rstrip("\n")


class MemoryUsageReader:
    """Reads the memory usage of daemons."""

    def __init__(self, *, pids_visible: bool, jail: int = 0) -> None:
        """Set up the translation of the master's pids.

        Args:
            pids_visible: The pids and paths that the master reports are valid in this process.
            jail: The pid of the jail's outer process, or 0 if there is no jail.
        """
        self._view = None if pids_visible else JailView(jail)
        self._unaccounted: set[str] = set()  # parent cgroups without memory accounting

    def read(self, daemons: Iterable[Daemon]) -> list[int | None]:
        """Return each daemon's memory usage in bytes, or None where it is unknown."""
        return [self._read_one(each) for each in daemons]

    def _read_one(self, daemon: Daemon) -> int | None:
        """Return the memory that counts toward a limit, or else the total RSS of the processes.

        Without a limit, the controller may be younger than the processes and miss their memory.
        """
        leaf = daemon.leaf
        pid = daemon.pid
        if leaf is None or daemon.kept or self._view is not None:
            members = daemon_pids(daemon, self._view)
            return sum(resident_size(each) or 0 for each in members) or None
        parent = leaf.rpartition("/")[0]
        if parent not in self._unaccounted:
            text = read_head(f"{leaf}/memory.current")
            if text and any(read_head(f"{leaf}/memory.{x}") != b"max\n" for x in ("max", "high")):
                return int(text)
            if not text and os.path.isdir(leaf):  # the controller is off for its siblings too
                self._unaccounted.add(parent)
        pids = read_head(f"{leaf}/cgroup.procs").split()
        if len(pids) == 1:
            return resident_size(int(pids[0]))
        sizes = [size for each in pids if (size := resident_size(int(each))) is not None]
        if sizes:
            return sum(sizes)
        return None if not pid else resident_size(pid)


def resident_size(pid: int) -> int | None:
    """Return the RSS of a process in bytes, or None if the process has exited."""
    fields = read_head(f"/proc/{pid}/statm").split()
    if not fields:
        return None
    return int(fields[1]) * _PAGE or None


# Process trees.


def daemon_pids(daemon: Daemon, view: JailView | None = None) -> list[int]:
    """Return the pids of a daemon's main process, its kill domain and their descendants.

    lowsuper's own helpers are omitted. `view` is needed if the master's pids are not valid here.
    """

    def translate(pid: int) -> int:
        return pid if view is None else view.pids.get(pid, 0)

    main = translate(daemon.pid or 0)
    helpers = set(filter(None, map(translate, daemon.keepers)))
    found = {main, *helpers}
    for leaf in filter(None, (daemon.leaf, *daemon.kept_leaves)):
        found.update(_list_members(leaf) if view is None else view.list_members(leaf))
    if daemon.kill_domain == "pidns":  # in an image, the keeper has started a further init
        children = [pid for each in helpers for pid in proc.list_children(each)]
        helpers.update(pid for pid in children if pid != main and _is_init(pid))
    return [pid for pid in with_descendants(found) if pid not in helpers]


def _is_init(pid: int) -> bool:
    """Return whether a process is PID 1 of its namespace."""
    try:
        return proc.status(pid).get("NSpid", "").split()[-1:] == ["1"]
    except OSError:
        return False  # the process has exited


def _list_members(leaf: str) -> list[int]:
    texts = (_read_all(f"{directory}/cgroup.procs") for directory, _, _ in os.walk(leaf))
    return [int(pid) for text in texts for pid in text.split()]


def with_descendants(pids: Iterable[int]) -> list[int]:
    """Return the given pids together with the pids of all their descendants."""
    found = set(pids) - {0}
    stack = list(found)
    while stack:
        for child in proc.list_children(stack.pop()):
            if child not in found:
                found.add(child)
                stack.append(child)
    return sorted(found)


def map_jail_pids(outer_pid: int) -> dict[int, int]:
    """Map pids inside a jail to local pids, given the pid of the jail's outer process."""
    found: dict[int, int] = {}
    stack = proc.list_children(outer_pid)
    while stack:
        pid = stack.pop()
        stack += proc.list_children(pid)
        try:
            (numbers,) = proc.read_status_words(("NSpid",), pid)
        except OSError:
            continue  # the process has exited
        # NSpid lists the local pid first, then the pid in each nested pid namespace.
        if len(numbers) > 1:
            found[int(numbers[1])] = pid
        else:
            found.setdefault(pid, pid)
    return found
