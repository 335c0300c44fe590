"""The files that a process will see: a root and a list of mounts, examined from the host.

Only the layout is a model. The kernel answers whether a file exists and who may access it.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from errno import ENOENT

from lowsuper.core.base.record import Record
from lowsuper.linux.files import closing_fd
from lowsuper.linux.paths import staging
from lowsuper.process.namespaces import resolve_links
lazy from lowsuper.linux.loading.pinning import pin_modules
lazy from lowsuper.process.plan import UserIdentity


class UnusableError(Exception):
    """A file cannot serve its purpose."""

    def __init__(self, reason: str, advice: str = "") -> None:
        self.reason = reason
        self.advice = advice


class File(Record):
    """A file of a tree. It has no `host` path if it does not exist before the start."""

    host: str = ""
    mode: int = 0  # as in stat(2); 0: nothing is known about the file, or those below it
    path: str = ""  # canonical, in the tree
    has_files: bool = True  # false for a directory of which only the subdirectories are copied

    @property
    def may_be_directory(self) -> bool:
        """Whether the file is a directory, or unknown."""
        return stat.S_ISDIR(self.mode) or not self.mode


UNKNOWN = File()
EMPTY = File(mode=stat.S_IFDIR)


class FileTree:
    """A file tree. It starts as that of this process."""

    def __init__(self, temporary: Collection[tuple[int, int]] = ()) -> None:
        """`temporary` has the device and inode of each mount point that will be removed."""
        self._temporary = temporary
        self._mounts = {"/": File("/", stat.S_IFDIR), "/proc": UNKNOWN}  # by canonical path
        self.reassigned: set[str] = set()  # host paths whose owner and mode are going to change
        self.second_user: UserIdentity | None = None  # looks up what is denied to this process
        self.verified: set[object] = set()  # see `Launcher.check`; all copies share it

    def copy(self) -> FileTree:
        """Return a tree whose mounts can change independently."""
        tree = FileTree(self._temporary)
        tree._mounts, tree.reassigned = dict(self._mounts), self.reassigned
        tree.verified = self.verified
        return tree

    @property
    def layout(self) -> object:
        """A hashable value that is equal for copies in which each lookup has the same result."""
        return tuple(self._mounts.items()), self.second_user, os.geteuid()

    @property
    def has_host_root(self) -> bool:
        """Whether the root directory is that of this process."""
        return self._mounts["/"].host == "/"

    def mount(self, target: str, source: File, origin: FileTree | None = None) -> None:
        """Attach a file at a canonical path, with the mounts below it in the tree `origin`."""
        prefix = target.rstrip("/")
        inner = source.path.rstrip("/")
        mounts = {x: each for x, each in self._mounts.items() if not x.startswith(f"{prefix}/")}
        for path, each in origin._mounts.items() if origin else ():
            if path.startswith(f"{inner}/"):
                mounts[prefix + path[len(inner) :]] = each
        self._mounts = mounts | {target: source}

    def provide(self, path: str) -> None:
        """Assume that a directory and its parents are created, unless the path exists."""
        with suppress(OSError):
            if self.lacks(path):
                self._mounts[self.resolve(path)] = EMPTY

    def find_mount(self, path: str) -> tuple[str, File]:
        """Return the mount point and the source of the mount that contains a canonical path."""
        while path not in self._mounts:
            path = path.rpartition("/")[0] or "/"  # `dirname` never gets past "//"
        return path, self._mounts[path]

    def locate(self, path: str) -> str:
        """Return the host's name for a canonical path, which need not exist, or ""."""
        target, source = self.find_mount(path)
        rest = path[len(target) :].lstrip("/")
        return source.host and (os.path.join(source.host, rest) if rest else source.host)

    def resolve(self, path: str) -> str:
        """Return the canonical form of an absolute path. Raise OSError if its links form a loop."""
        return resolve_links(path, self.locate)

    def find(self, path: str, directory: str = "/", user: UserIdentity | None = None) -> File:
        """Return the file at a path, which starts at the canonical `directory` if it is relative.

        Raises:
            OSError: The path leads to no file. `filename` is the component that is missing.
            UnusableError: The user cannot search one of the directories.
        """
        if path.startswith("/") and self.has_host_root:
            path = staging.redirect(path)  # a preview must find the files of the new release
        return self._attempt(lambda: self._find(path, directory, user))

    def _attempt[T](self, look_up: Callable[[], T]) -> T:
        try:
            return look_up()
        except PermissionError:
            if self.second_user is None:
                raise
        with acting_as(self.second_user):
            return look_up()

    def _find(self, path: str, directory: str, user: UserIdentity | None) -> File:
        visited: list[str] = []

        def visit(each: str) -> str:
            visited.append(each)
            return self.locate(each)

        final = resolve_links(os.path.join(directory, path), visit)
        for each in visited:
            self.inspect(each)
        entered = 0 if path.startswith("/") else directory.rstrip("/").count("/")
        for parent in dict.fromkeys(map(os.path.dirname, visited[entered:])) if user else ():
            if not self.permits(self.inspect(parent), os.X_OK, user):
                raise UnusableError(f"{describe_user(user)} cannot access directory {parent}")
        return self.inspect(final)

    def inspect(self, path: str) -> File:
        """Return the file or link at a canonical path, or raise OSError."""
        target, source = self.find_mount(path)
        if target == path or not source.mode:
            return source.replace(path=path)
        host = self.locate(path)
        mode = self._read_mode(host)
        if stat.S_ISDIR(mode) or (mode and source.has_files):
            return File(host, mode, path, source.has_files)
        if any(each.startswith(f"{path}/") for each in self._mounts):
            return EMPTY.replace(path=path)  # it is created for a mount point
        raise FileNotFoundError(ENOENT, os.strerror(ENOENT), path)

    def _read_mode(self, host: str) -> int:
        """Return the mode of a host file, or 0 if it is missing or about to be removed."""
        try:
            status = os.lstat(host)
        except FileNotFoundError:
            return 0
        if (status.st_dev, status.st_ino) not in self._temporary:
            return status.st_mode
        if stat.S_ISDIR(status.st_mode):  # a mount point is removed only if it is empty
            is_kept = any(self._read_mode(f"{host}/{name}") for name in os.listdir(host))
        else:
            is_kept = status.st_size > 0
        return status.st_mode if is_kept else 0

    def lacks(self, path: str) -> bool:
        """Return whether an absolute path is known not to exist."""
        try:
            self.find(path)
        except OSError as error:
            return error.errno == ENOENT
        return False

    def is_directory(self, path: str) -> bool:
        """Return whether an absolute path is known to be a directory."""
        with suppress(OSError):
            return stat.S_ISDIR(self.find(path).mode)
        return False

    def permits(self, file: File, mode: int, user: UserIdentity | None) -> bool:
        """Ask the kernel whether a user, or else this process, may access a file; see access(2)."""
        if not file.host or file.host in self.reassigned:
            return True
        # The user need not be able to reach the file by its path on the host.
        with closing_fd(self._attempt(lambda: os.open(file.host, os.O_PATH | os.O_CLOEXEC))) as fd:
            path = f"/proc/self/fd/{fd}" if os.path.exists("/proc/self/fd") else file.host
            with acting_as(user):
                return os.access(path, mode, effective_ids=True)


@contextmanager
def acting_as(user: UserIdentity | None) -> Iterator[None]:
    """Run a block with a user's effective IDs, if possible. This clears the parent-death signal."""
    if user is None or os.geteuid():
        yield
        return
    pin_modules()  # the user may be unable to read them
    gid = os.getegid()
    groups = os.getgroups()
    with suppress(OSError):  # `doctor` reports a missing capability
        os.setgroups(user.groups)
        os.setegid(user.gid)
        os.seteuid(user.uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        if os.getgroups() != groups:
            os.setgroups(groups)


def describe_user(user: UserIdentity | None) -> str:
    """Name a user for a message. None stands for the user of this process."""
    return f"user {os.geteuid() if user is None else user.name or user.uid}"
