"""Find the files of the host's Unix sockets, without connecting to any.

The kernel lists only the name that a socket was bound to. That name may be relative, or belong to a
container, and the file may have been renamed or be mounted in a second place. The search therefore
covers the directory of each name, under every path that leads to it. A server outside this PID and
network namespace is in no list, so the search also covers the places where clients would find it.

A socket that the kernel does not list is hidden only from the command, and only if it is in /run or
/tmp, is mounted, or a variable names it or its directory. The user's own sockets directly in /tmp
or the working directory count as stale unless a variable names them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from glob import glob
from stat import S_ISSOCK

from lowsuper.core.spec.protection import is_below
from lowsuper.linux import proc
from lowsuper.linux.local_files import SHARED_FSTYPES
from lowsuper.linux.paths.safepath import canonical_path

type Place = tuple[str, str]  # a device, and a path from the root of its file system

# Programs need these to look up users and hosts, and to log. None leads to a server's data.
NEEDED = (
    *("/run/nscd", "/var/run/nscd", "/run/nslcd", "/var/lib/sss/pipes/nss", "/run/samba/winbindd"),
    *("/run/systemd/userdb", "/run/systemd/resolve", "/run/avahi-daemon"),
    *("/dev/log", "/run/systemd/journal"),
)
_TMP = "/tmp"  # noqa: S108  # only searched
_USUAL_DIRECTORIES = ("/run", "/run/*", _TMP)
_PATH_IN_TEXT = re.compile(r"/[^\s:;,&?=]+")  # as in unix:path=/run/bus,guid=1


class HostSockets:
    """The sockets that exist before a run starts, except those that it may use."""

    def __init__(self, allowed: Sequence[str]) -> None:
        """Search the host. `allowed` has the canonical paths of sockets or their directories."""
        self.allowed = allowed
        table = _MountTable(proc.mounts())
        self._named = {path for place in _list_bound_places() for path in table.list_paths(place)}
        directories = {os.path.dirname(path) for path in self._named}
        served = table.add_aliases(_select_sockets({*self._named, *directories}))
        found = served | table.add_aliases(_select_sockets(_list_likely_paths(table)))
        exempt = table.add_aliases(map(canonical_path, (*NEEDED, *allowed)))
        self._listed = table.add_aliases(_select_listed(self._named, served))
        found -= table.add_aliases(_select_leftovers(found - self._listed, table))
        self._versions = {path: _read_version(path) for path in found if not is_below(path, exempt)}
        self._served = served & self._versions.keys()

    def list_present(self) -> list[str]:
        """Return their paths now. A daemon of the run may have replaced a stale file."""
        versions = self._versions.items()
        return [path for path, was in versions if path in self._named or _read_version(path) == was]

    def list_served(self) -> list[str]:
        """Return only those with a known server, since a daemon may have to replace any other."""
        versions = self._versions.items()
        return [
            path for path, was in versions if path in self._listed and _read_version(path) == was
        ]

    def find_in(self, source: str) -> str:
        """Return a socket that a mount of this canonical path would show, or ""."""
        if source in self._versions:
            return source
        return min((path for path in self._served if is_below(path, [source])), default="")


class _MountTable:
    """Translates between the paths of a mount namespace and places, which hold in all of them."""

    def __init__(self, mounts: Iterable[proc.MountInfo]) -> None:
        self.by_point = {each.mount_point: each for each in mounts}  # the last covers the others
        self._by_device: dict[str, list[proc.MountInfo]] = {}
        for each in self.by_point.values():
            self._by_device.setdefault(each.device, []).append(each)

    def locate(self, path: str) -> Place:
        """Return the place of an absolute path. In a chroot, it may have no device."""
        point = path
        while point not in self.by_point:
            if point == os.path.dirname(point):
                return "", path
            point = os.path.dirname(point)
        mount = self.by_point[point]
        return mount.device, _rebase(path, point, mount.root)

    def list_paths(self, place: Place) -> list[str]:
        """Return the paths under which a place is mounted."""
        device, path = place
        if not device:
            return [path]
        mounts = (each for each in self._by_device.get(device, ()) if is_below(path, [each.root]))
        paths = (_rebase(path, each.root, each.mount_point) for each in mounts)
        return [each for each in paths if self.locate(each) == place]

    def add_aliases(self, paths: Iterable[str]) -> set[str]:
        """Return canonical paths together with all others that lead to the same files."""
        return {alias for path in paths for alias in self.list_paths(self.locate(path))}


def _rebase(path: str, old: str, new: str) -> str:
    return os.path.normpath(os.path.join(new, os.path.relpath(path, old)))


def _list_bound_places() -> set[Place]:
    """Return where the sockets of all visible processes may be.

    Only root can tell which process has a socket, so a name is tried with each one of its network.
    """
    names: dict[int, set[str]] = {}  # by network namespace
    views: dict[tuple[int, str], set[str]] = {}  # working directories, by that and the mount table
    for pid in proc.list_pids():
        with suppress(OSError):  # it has exited, or belongs to another user
            network = os.stat(f"/proc/{pid}/net/unix").st_ino
            if network not in names:
                names[network] = _read_names(pid)
            mounts = proc.read_file(f"/proc/{pid}/mountinfo")
            directories = views.setdefault((network, mounts), {"/"})
            directories.add(os.readlink(f"/proc/{pid}/cwd"))
    places: set[Place] = set()
    for (network, mounts), directories in views.items():
        table = _MountTable(proc.parse_mount(line) for line in mounts.split("\n") if line)
        paths = {os.path.join(each, name) for each in directories for name in names[network]}
        for path in paths:
            # A container's links are unreadable, but /var/run is one almost everywhere.
            spellings = (os.path.normpath(path), canonical_path(path))
            places.update(map(table.locate, spellings))
    return places


def _read_names(pid: int) -> set[str]:
    """Return the paths to which the sockets of a process's network are bound; see proc_net(5)."""
    lines = proc.read_file(f"/proc/{pid}/net/unix").split("\n")[1:]
    rows = (line.split(None, 7) for line in lines)
    return {row[7] for row in rows if len(row) == 8 and not row[7].startswith("@")}


def _select_listed(named: set[str], sockets: set[str]) -> set[str]:
    """Return the sockets that have a listed name, or may have been renamed from one."""
    intact = {os.path.basename(path) for path in filter(is_socket, named)}
    lost = (path for path in named if os.path.basename(path) not in intact)
    directories = {canonical_path(os.path.dirname(path)) for path in lost}
    paths = set(map(canonical_path, named))
    return {path for path in sockets if path in paths or os.path.dirname(path) in directories}


def _select_leftovers(unlisted: set[str], table: _MountTable) -> Iterator[str]:
    """Yield the files that the user's earlier tests have left. A hidden one cannot be removed."""
    directories = {canonical_path(each) for each in (os.curdir, _TMP)}
    variables = "\0".join(os.environ.values())
    for path in unlisted:
        is_passed_in = path in table.by_point or path in variables
        with suppress(OSError):
            is_own = os.lstat(path).st_uid == os.geteuid()
            if is_own and not is_passed_in and os.path.dirname(path) in directories:
                yield path


def _list_likely_paths(table: _MountTable) -> Iterator[str]:
    """Yield the usual directories, the paths in the environment, and the bind mounts."""
    for pattern in _USUAL_DIRECTORIES:
        yield from glob(pattern)
    for value in os.environ.values():
        if value.startswith("/"):
            yield value
        yield from _PATH_IN_TEXT.findall(value)
    for point, mount in table.by_point.items():
        if mount.root != "/" and mount.fstype.partition(".")[0] not in SHARED_FSTYPES:
            yield point


def _select_sockets(paths: Iterable[str]) -> Iterator[str]:
    """Yield the canonical path of each socket that is one of these files, or directly in one."""
    for path in {*map(canonical_path, paths)}:
        if is_socket(path):
            yield path
        with suppress(OSError), os.scandir(path) as entries:
            for entry in entries:
                is_plain = entry.is_file(follow_symlinks=False) or entry.is_symlink()
                if not is_plain and not entry.is_dir() and is_socket(entry.path):
                    yield entry.path


def is_socket(path: str) -> bool:
    """Return whether a path leads to a socket."""
    try:
        return S_ISSOCK(os.stat(path).st_mode)
    except OSError:
        return False


def _read_version(path: str) -> tuple[int, int] | None:
    """Return what distinguishes a file from a later one, which may reuse its inode."""
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns
