"""Read the memory usage and process trees of daemons from cgroups and /proc.

The results are for display only, so pid reuse is harmless: no process is ever signaled.
"""

from __future__ import annotations

import os

from lowsuper.linux import proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from lowsuper.client import Daemon

_PAGE = os.sysconf("SC_PAGE_SIZE")
_READ = os.O_RDONLY | os.O_CLOEXEC
_BYTES = 65536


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


class MemoryUsageReader:
    """Reads the memory usage of daemons."""

    def __init__(self, *, pids_visible: bool, jail: int = 0) -> None:
        """Set up the translation of the master's pids.

        Args:
            pids_visible: The pids and paths that the master reports are valid in this process.
            jail: The pid of the jail's outer process, or 0 if there is no jail.
        """
        self._pids_visible = pids_visible
        self._pids = map_jail_pids(jail) if jail else {}
        self._unaccounted: set[str] = set()  # parent cgroups without memory accounting

    def read(self, daemons: Iterable[Daemon]) -> list[int | None]:
        """Return each daemon's memory usage in bytes, or None where it is unknown."""
        if not self._pids_visible:
            pids = [self._pids.get(each.pid or 0) for each in daemons]
            return [resident_size(pid) if pid else None for pid in pids]
        return [self._read_one(each.leaf, each.pid) for each in daemons]

    def _read_one(self, leaf: str | None, pid: int | None) -> int | None:
        """Return the memory that counts toward a limit, or else the total RSS of the processes.

        Without a limit, the controller may be younger than the processes and miss their memory.
        """
        if leaf is None:
            return sum(resident_size(each) or 0 for each in with_descendants([pid or 0])) or None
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


def daemon_pids(daemon: Daemon) -> list[int]:
    """Return the pids of a daemon's main process, its cgroup members and their descendants."""
    found = set()
    if daemon.leaf:
        for directory, _, _ in os.walk(daemon.leaf):
            found |= set(map(int, _read_all(f"{directory}/cgroup.procs").split()))
    if daemon.pid:
        found.add(daemon.pid)
    return with_descendants(found)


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
            numbers = proc.status(pid).get("NSpid", "").split()
        except OSError:
            continue  # the process has exited
        # NSpid lists the local pid first, then the pid in each nested pid namespace.
        if len(numbers) > 1:
            found[int(numbers[1])] = pid
        else:
            found.setdefault(pid, pid)
    return found
